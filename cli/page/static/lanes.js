// Timeline with one lane per group, showing leadership, outages and every flashblock, live or in a replay.

import { html } from './vendor/preact.js';
import { colour } from './blocks.js';
import { STATES, clock, ms } from './format.js';

const AXIS_STEPS_S = [5, 10, 20, 30, 60, 120];

export function Lanes({ model, now, span, onPick }) {
  const begin = now - span;
  const place = (from, to) => {
    const left = Math.max(0, (from - begin) / span), right = Math.min(1, ((to ?? now) - begin) / span);
    return right <= 0 || left >= 1 ? null : `left:${(100 * left).toFixed(2)}%;width:${(100 * (right - left)).toFixed(2)}%`;
  };
  const leader = model.leader()?.group;
  const step = AXIS_STEPS_S.find((each) => span / each <= 5) ?? 120;
  const ticks = Array.from({ length: Math.floor(span / step) + 1 }, (_, index) => index * step);
  return html`<div class="lanes">
    ${Object.entries(model.cluster.groups).map(([group, components]) => html`
      <div key=${group} class=${`lane ${group === leader ? 'leader' : ''}`}>
        <${GroupLabel} ...${{ model, group, components, leader, onPick }} />
        <${Track} ...${{ model, group, place, begin, span, now }} />
      </div>`)}
    <div class="lane axis" aria-hidden="true"><div></div><div class="track">
      ${ticks.map((tick) => html`<span style=${`right:${(100 * tick) / span}%`}>${tick ? `−${tick} s` : 'now'}</span>`)}
    </div></div>
    ${Object.keys(model.cluster.others).length > 0 && html`<div class="lane others"><strong>other components</strong><div class="parts">
      ${Object.entries(model.cluster.others).map(([name, [component]]) => html`<${ComponentButton} key=${name} ...${{ model, name: `${name}/${component}`, text: name, onPick }} />`)}
    </div></div>`}
  </div>`;
}

function GroupLabel({ model, group, components, leader, onPick }) {
  return html`<div class="group">
    <strong>${group === leader ? '▶ ' : ''}${group}</strong>
    ${group === leader && html`<span class=${`badge ${colour(model, group)}`}>leader, epoch ${model.leader().epoch}</span>`}
    <div class="parts">${components.map((component) => html`<${ComponentButton} key=${component} ...${{ model, name: `${group}/${component}`, text: component, onPick }} />`)}</div>
  </div>`;
}

function ComponentButton({ model, name, text, onPick }) {
  const { state, words } = model.components.get(name) ?? { state: 'unknown', words: 'no status' };
  const { glyph } = STATES[state];
  return html`<button class=${`part ${state}`} disabled=${!onPick} onClick=${() => onPick(name)} title=${`${name}: ${words}`}
    aria-label=${`${name}: ${STATES[state].text}, ${words}`}><i>${glyph}</i>${text}</button>`;
}

function Track({ model, group, place, begin, span, now }) {
  const inGroup = (each) => model.groupOf.get(each.epoch) === group;
  const outages = model.outages.filter((outage) => outage.name.startsWith(`${group}/`) && outage.failed);
  const ticks = [];
  for (const block of model.blocks.values()) {
    for (const cell of block.cells) if (cell && cell.at > begin && cell.at <= now && inGroup(cell)) ticks.push(cell);
  }
  const path = ticks.map((cell) => `M${(((cell.at - begin) / span) * 1000).toFixed(1)} ${cell.index ? 4 : 0}V10`).join('');
  return html`<div class="track">
    ${model.tenures.filter(inGroup).map((tenure) => {
      const style = place(tenure.from, tenure.to);
      return style && html`<span key=${`r${tenure.from}`} class=${`tenure ${colour(model, group)} ${tenure.to === null ? 'current' : ''}`} style=${style}
        title=${`${group} is leader in epoch ${tenure.epoch}, since ${clock(tenure.from)}`}>${tenure.epoch}</span>`;
    })}
    ${path && html`<svg viewBox="0 0 1000 10" preserveAspectRatio="none" aria-hidden="true"><path d=${path} /></svg>`}
    ${outages.map((outage) => {
      const style = place(outage.from, outage.to);
      const text = `${outage.name.split('/')[1]} ${STATES[outage.state].text}`;
      return style && html`<span key=${`h${outage.name}${outage.from}`} class="outage" style=${style}
        title=${`${text} for ${ms((outage.to ?? now) - outage.from)}`}>${outage.state !== 'starting' && html`<em>${STATES[outage.state].glyph}</em>`}</span>`;
    })}
    ${model.faults.filter((fault) => fault.hurt?.some((name) => name.startsWith(`${group}/`))).map((fault) => {
      const style = place(fault.at, fault.at + span / 1000);
      return style && html`<span key=${`d${fault.number}`} class="fault" style=${style} title=${fault.text}></span>`;
    })}
    ${model.pauses.map((pause) => {
      const style = place(pause.from, pause.to);
      return style && html`<span key=${`p${pause.from}`} class="pause" style=${style} title="not monitored"></span>`;
    })}
  </div>`;
}
