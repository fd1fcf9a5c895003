// Status indicators for the cluster's guarantees: holding, violated or unchecked, and since when.

import { html } from './vendor/preact.js';
import { clock } from './format.js';

const GUARANTEES = {
  1: ['no equivocation', 'Each flashblock has one content, across all leaders.'],
  2: ['no preconfirmation lost', 'Every published flashblock is in the sealed block, in the same order and with the same results.'],
  3: ['one block per height', 'Every group and node has the same sealed block.'],
  4: ['no stale leader publishes', 'A deposed leader publishes nothing once its successor has claimed a new epoch.'],
  5: ['in order, exactly once', 'Subscribers see every index once and in order, or are notified of a gap.'],
  6: ['pending never null or stale', 'The pending block falls back to latest instead of serving stale data.'],
  7: ['block production continues', 'Losing a builder or any other component costs no block while a quorum is alive.'],
  8: ['bad input changes nothing', 'Invalid input gets a protocol error, never an internal error.'],
};

const TOTAL = Object.keys(GUARANTEES).length;

export function Guarantees({ model }) {
  const reported = [...model.guarantees.values()];
  const violated = reported.filter((each) => !each.kept);
  const holding = reported.filter((each) => each.kept && !each.text);
  const since = Math.max(0, ...reported.map((each) => each.since ?? each.at));
  const summary = () => {
    if (violated.length) return html`<strong class="bad">${violated.length} of ${TOTAL} guarantees violated</strong>`;
    if (!reported.length) return 'The guarantees are not being checked';
    if (holding.length < TOTAL) return `No guarantee is violated, but ${TOTAL - holding.length} of ${TOTAL} cannot be checked`;
    return `All guarantees have held since ${clock(since)}`;
  };
  return html`<section aria-label="Guarantees" class="guarantees">
    <p class="soft small">${summary()}</p>
    ${Object.entries(GUARANTEES).map(([number, [name, text]]) => {
      const status = model.guarantees.get(+number);
      const state = holding.includes(status) ? 'holding' : violated.includes(status) ? 'violated' : 'unknown';
      return html`<span key=${number} class=${`guarantee ${state}`} title=${text}><i aria-hidden="true">${{ holding: '✓', violated: '✕', unknown: '·' }[state]}</i>
        <span>${name}${state === 'violated' && html`<small>since ${clock(status.at)}: ${status.text}</small>`}${state === 'unknown' && status && html`<small>${status.text}</small>`}</span></span>`;
    })}</section>`;
}
