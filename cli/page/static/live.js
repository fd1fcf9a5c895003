// The live view: key figures, the group timeline with its faults and events, the open and recent blocks, and drills.

import { html, useEffect, useState } from './vendor/preact.js';
import { LastBlocks, OpenBlock } from './blocks.js';
import { Lanes } from './lanes.js';
import { ComponentMenu, Drills, FaultControls } from './faults.js';
import { EventFeed } from './feed.js';
import { Guarantees } from './guarantees.js';
import { Hops } from './hops.js';
import { clock, count, ms, normally, pause } from './format.js';

const SPANS = { '20 s': 20, '1 min': 60, '5 min': 300 };
const RATE_WINDOW_S = 10;
const LOAD_RESULT_MS_MAX = 15000; // how long the load button waits for the first preconfirmation

export function Live({ model, now, page, initialSpan = 60 }) {
  const [picked, setPicked] = useState(null);
  const [span, setSpan] = useState(initialSpan);
  return html`
    <${OutageNotice} model=${model} />
    <${Stats} ...${{ model, now, page }} />
    ${picked && !model.isDisconnected && html`<${ComponentMenu} key=${picked} ...${{ page, model, name: picked, onClose: () => setPicked(null) }} />`}
    <div class="two"><section class="card"><div class="row"><h2>Sequencers</h2>
      <p class="legend"><i class="key tenure"></i>leader, with its epoch <i class="key tick"></i>flashblock <i class="key outage"></i>down ✕, suspended ‖ or unhealthy !</p>
      <div class="choice" role="group" aria-label="time range">${Object.entries(SPANS).map(([text, value]) => html`
        <button aria-pressed=${span === value} onClick=${() => setSpan(value)}>${text}</button>`)}</div></div>
      ${page && html`<${FaultControls} page=${page} model=${model} />`}
      <${Lanes} ...${{ model, now, span, onPick: page && !model.isDisconnected && setPicked }} />
    </section><${EventFeed} model=${model} /></div>
    ${page && !model.isDisconnected && model.latencies.length > 0 && html`<${Hops} connection=${page.connection} now=${now} hasLoad=${model.latencies.at(-1).at > now - RATE_WINDOW_S} />`}
    <div class="two"><${OpenBlock} model=${model} now=${now}><${Guarantees} model=${model} /><//><${LastBlocks} model=${model} connection=${page?.connection} /></div>
    ${page && html`<${Drills} page=${page} model=${model} />`}`;
}

function OutageNotice({ model }) {
  if (model.isDisconnected) {
    return html`<p class="card outage-notice" role="alert"><strong>The cluster is gone, or cannot be reached.</strong>${' '}
      ${model.now > 0 && `It was last seen at ${clock(model.now)}. `}This page reconnects by itself.</p>`;
  }
  const { group, quorum_problem: problem } = model.leadership ?? {};
  return problem && html`<p class="card outage-notice" role="alert"><strong>There is no quorum:</strong> ${problem}.${' '}
    ${group ? `${group} leads by an operator's override.` : 'The chain waits until the quorum returns.'}</p>`;
}

/** Return the value and the caption of the leader's figure. */
function describeLeader(model) {
  const leader = model.leader();
  if (leader) return [leader.group, `epoch ${leader.epoch}`];
  if (!model.leadership) return ['–', 'unknown'];
  return ['none', model.leadership.quorum_problem ? 'no quorum' : 'waiting for an election'];
}

function Stats({ model, now, page }) {
  const recent = model.latencies.filter((each) => each.at > now - RATE_WINDOW_S);
  const transactions = recent.reduce((sum, each) => sum + each.transactions, 0);
  const mean = recent.reduce((sum, each) => sum + each.transactions * each.mean_ms, 0) / transactions;
  let users = 0;
  for (const block of [...model.blocks.values()].slice(-8)) {
    for (const cell of block.cells) if (cell && cell.at > now - RATE_WINDOW_S) users += cell.transactions;
  }
  const failover = model.lastFailover();
  const [leader, leaderCaption] = describeLeader(model);
  const stats = [
    [leader, 'leader', leaderCaption],
    [transactions ? ms(mean / 1000) : '–', 'send-to-preconfirmation latency', transactions ? 'mean of the last 10 s' : page ? html`<${SendLoad} connection=${page.connection} />` : 'no transactions sent'],
    [(users / RATE_WINDOW_S).toFixed(users ? 1 : 0), 'transactions per second', 'over the last 10 s'],
    failover?.silenceS ? [ms(failover.silenceS), 'silence at the last failover', normally(model, failover)]
      : [failover ? pause(model, failover) : '–', 'failover pause', failover ? normally(model, failover) : 'none since the cluster started'],
    [count(model.gaps), 'gaps in the stream', 'while monitored'],
  ].map(([value, name, more]) => (model.isDisconnected ? ['–', name, 'unknown'] : [value, name, more]));
  return html`<dl class="stats">${stats.map(([value, name, more]) => html`<div key=${name}><dd>${value}</dd><dt>${name}<small>${more}</small></dt></div>`)}</dl>`;
}

/** Button that generates load, shown when there is no latency to report. */
function SendLoad({ connection }) {
  const [sending, setSending] = useState(false);
  const [problem, setProblem] = useState('');
  const fail = (text) => { setSending(false); setProblem(text); };
  useEffect(() => { // the first latency event removes this component, and with it the timer
    const timer = sending && setTimeout(() => fail('nothing was preconfirmed'), LOAD_RESULT_MS_MAX);
    return () => clearTimeout(timer);
  }, [sending]);
  const send = () => {
    setSending(true);
    connection.command('page_load').catch((reason) => fail(reason.message));
  };
  if (sending) return 'sending …';
  return html`${problem && html`<span class="bad" role="alert">${problem}; </span>`}<button class="link" onClick=${send}>send 10 tx/s for 30 s</button>`;
}
