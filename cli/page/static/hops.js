// Where recent transactions spent their time: one bar, divided by the p50 of each hop.

import { html } from './vendor/preact.js';
import { usePromise } from './polling.js';
import { count, ms, plural } from './format.js';

const REFRESH_S = 4;
const TRACES_MIN = 5; // the p50 of fewer says little
// Stronger than the groups' colours, so that the two are not confused (Okabe and Ito's palette).
const COLOURS = { receive: 'var(--text)', admit: '#cc79a7', pool: '#0072b2', include: '#e69f00', judge: '#009e73', commit: '#d55e00', 'fan-out': '#f0e442', preconfirm: '#56b4e9', rest: 'var(--soft)' };

export function Hops({ connection, now, hasLoad }) {
  const [section] = usePromise(() => connection.call('page_hops'), [Math.floor(now / REFRESH_S)]);
  const waiting = section?.waiting > 0 && `Still waiting: ${plural(section.waiting, 'transaction')}, the oldest for ${ms(section.longest_wait_ms / 1000)}. `;
  if (!section || section.count < TRACES_MIN) {
    const text = waiting || (hasLoad && `Waiting for the traces of ${TRACES_MIN} transactions within 10 s …`);
    return text && html`<section class="card hops"><h2>Where a transaction's time goes</h2><p class="soft small">${text}</p></section>`;
  }
  const { hops, total, slowest, incomplete } = section;
  const colour = (row) => `background:${COLOURS[row.hop]}`;
  const tail = (row) => row.count < section.p99_samples_min ? `longest ${row.max_ms.toFixed(1)}` : `p99 ${row.p99_ms.toFixed(1)}`;
  const figures = (row) => `p50 ${row.p50_ms.toFixed(1)} ms, ${tail(row)} ms`;
  return html`<section class="card hops"><div class="row"><h2>Where a transaction's time goes</h2>
    <p class="soft small">${plural(section.count, 'trace')} in 10 s: ${figures(total)}</p></div>
    <div class="bar" aria-hidden="true">${hops.map((row) => html`<i key=${row.hop} title=${`${row.hop}: ${figures(row)}`} style=${`flex-grow:${row.p50_ms};${colour(row)}`}></i>`)}</div>
    <ul>${hops.map((row) => html`<li key=${row.hop} title=${figures(row)}><i style=${colour(row)}></i>${row.hop} <b>${row.p50_ms.toFixed(1)} ms</b></li>`)}</ul>
    <p class="soft small">${waiting}${slowest && `The slowest 1 % spend most extra time in ${slowest.hop}: +${slowest.extra_ms.toFixed(1)} ms. `}
      ${incomplete > 0 && `This host lacks some spans of ${count(incomplete)} of the traces. `}For more, run <code>flashblocks trace summary</code>.</p>
  </section>`;
}
