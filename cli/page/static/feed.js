// The event feed: notable events as text, newest first. Entries stay after they scroll off the timeline.

import { html, useState } from './vendor/preact.js';
import { Strip, sizeOf } from './blocks.js';
import { STATES, clock, count, ms, normally, pause } from './format.js';

function explainFailover(model, epoch) {
  const cause = model.causeOf.get(epoch);
  const { jaeger } = model.cluster;
  return html`${cause?.reason && ` Cause: ${cause.component && `${cause.component}, `}${cause.reason}.`}${' '}
    ${cause?.trace_id && jaeger && html`<a href=${`${jaeger}/trace/${cause.trace_id}`} target="_blank" rel="noreferrer">Trace in Jaeger</a>`}`;
}

/** The pause and the silence have different ends, so that the pause can be the longer one. */
function explainShortSilence(model, { epoch, silenceS }) {
  const isShorter = Math.round(1000 * silenceS) < model.causeOf.get(epoch)?.took_ms;
  return isShorter && ' The silence is shorter, because a flashblock of the old leader reached subscribers during that pause.';
}

const RECORDED = {
  crash: ['✕', ({ target, detail }) => `${target} crashed: ${detail}`],
  restart: ['✓', ({ target, detail }, took) => `${target} restarted in ${took} (${detail})`],
  'host-lost': ['✕', ({ target, detail }) => `The host ${target} is lost: ${detail}`],
  'host-back': ['✓', ({ target }, took) => `The host ${target} is back after ${took}`],
  'quorum-lost': ['!', ({ detail }) => html`<strong>There is no quorum:</strong> ${detail}`],
  'quorum-back': ['✓', (_, took) => html`<strong>The quorum is back</strong> after ${took}`],
  failover: ['⇄', ({ target, detail }, took) => `A failover of ${took} from ${target} ${detail}`],
  election: ['⇄', ({ target }) => `${target} is the first leader`],
  fault: ['☞', ({ target, detail }) => `A fault was injected into ${target}: ${detail}`],
  stall: ['‖', ({ target, detail }, took) => `${target.replace(/, .*, .*/, ' and others')} stalled for ${took}: ${detail}`],
  operator: ['☞', ({ target, detail }) => `An operator's action on ${target === 'cluster' ? 'the cluster' : target}: ${detail}`],
};

const DESCRIBE = {
  failover(model, entry) {
    const [before, after] = [entry.before, entry.epoch].map((epoch) => model.groupOf.get(epoch) ?? `epoch ${epoch}`);
    const block = model.blocks.get(entry.number);
    return {
      glyph: '⇄',
      text: html`<strong>${after} became leader</strong> in epoch ${entry.epoch}, ${before === after ? 'again' : `replacing ${before}`}.
        ${entry.within ? ` Block ${count(entry.number)} continued at flashblock ${entry.index}` : ` It started with block ${count(entry.number)}`}.${' '}
        The longest silence was <strong>${ms(entry.silenceS)}</strong> (${normally(model, entry)}); the failover pause between the leaders' commits was ${pause(model, entry)}.${explainShortSilence(model, entry)}${explainFailover(model, entry.epoch)}`,
      more: entry.within && block && html`<${Strip} model=${model} block=${block} size=${sizeOf(model, block)} />`,
    };
  },
  recorded(model, { event }) {
    const [glyph, describe] = RECORDED[event.kind] ?? ['·', () => `${event.kind} ${event.target}`];
    return {
      glyph,
      text: html`${describe(event, ms(event.duration_ms / 1000))}.${' '}
        ${event.jaeger && html`<a href=${event.jaeger} target="_blank" rel="noreferrer">Trace in Jaeger</a>`}`,
    };
  },
  stall(model, { times, first, idleS, index, number }) {
    const subject = times > 1 ? `${times} stalls since ${clock(first)}. The longest had no` : 'No';
    return { glyph: '…', text: `${subject} flashblock for ${ms(idleS)}, until flashblock ${index} of block ${count(number)}.` };
  },
  quorum: (model, { quorum_problem: problem }) => (problem
    ? { glyph: '!', text: html`<strong>There is no quorum:</strong> ${problem}.` }
    : { glyph: '✓', text: html`<strong>The quorum is back.</strong>` }),
  unmonitored: (model, entry) => ({
    glyph: '?',
    text: `The cluster was not monitored from ${clock(entry.first)} to ${clock(entry.at)}, so no guarantee was checked in that time.`,
  }),
  gap: (model, entry) => ({ glyph: '✕', bad: true, text: `Flashblocks ${entry.index_from}–${entry.index_to} of block ${count(entry.number)} are unavailable.` }),
  rewound: (model, entry) => ({ glyph: '↶', text: `The chain was rewound to block ${count(entry.number)}: ${entry.reason || 'no reason given'}.` }),
  component: (model, entry) => ({
    glyph: STATES[entry.state].glyph,
    text: `${entry.name} is ${entry.state === 'well' ? 'healthy again' : STATES[entry.state].text}.`,
  }),
  fault: (model, entry) => ({ glyph: '☞', text: html`<strong>${entry.text}</strong>` }),
  violation: (model, entry) => ({ glyph: '✕', bad: true, text: html`<strong>Guarantee ${entry.number} was violated:</strong> ${entry.text}` }),
};

const SHOWN_MAX = 12;

export function EventFeed({ model }) {
  const entries = model.entries();
  const [all, setAll] = useState(false);
  const feed = entries.slice(all ? 0 : -SHOWN_MAX).reverse();
  return html`<section class="card feed"><h2>Events</h2><div class="entries" tabindex="0">
    ${!feed.length && html`<p class="soft">No events yet. Kill the leader to see how long the failover takes.</p>`}
    <ol>${feed.map((entry) => {
      const { glyph, text, more, bad } = DESCRIBE[entry.kind](model, entry);
      return html`<li key=${`${entry.kind}${entry.at}${entry.name ?? entry.number ?? ''}`} class=${bad ? 'bad' : entry.kind}>
        <time>${clock(entry.at)}</time><i aria-hidden="true">${glyph}</i><span>${text} ${more}</span></li>`;
    })}</ol>
    ${entries.length > SHOWN_MAX && html`<button class="quiet" onClick=${() => setAll(!all)}>${all ? 'show only the newest' : `show all ${entries.length} from the last ten minutes`}</button>`}
  </div></section>`;
}
