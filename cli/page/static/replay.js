// Replay of a saved drill history, with speed control, event-by-event stepping and a seek slider.

import { html, useEffect, useMemo, useState } from './vendor/preact.js';
import { readText } from './files.js';
import { Live } from './live.js';
import { ClusterModel } from './model.js';
import { clock } from './format.js';

const SPEEDS = { '1/10': 0.1, '1/4': 0.25, '1×': 1, '5×': 5 };
const REDRAW_INTERVAL_MS = 100;
const LEAD_IN_S = 0.3; // stepping lands slightly before the event
const DEFAULT_CLUSTER = { chain_id: 0, block_time_s: 2, flashblock_time_ms: 200, others: {} };

export function Replay({ page: { connection }, path }) {
  const [play, setPlay] = useState(null);
  const [saved, setSaved] = useState([]);
  useEffect(() => {
    const name = decodeURIComponent(path.split('/')[2] ?? '');
    setPlay(null);
    if (name) connection.call('page_kept', name).then(setPlay, (reason) => setError(reason.message));
    else connection.call('page_kept').then(setSaved);
  }, [path]);
  const [error, setError] = useState('');
  const open = async (file) => {
    try {
      setPlay(await connection.call('page_replay', await readText(file)));
      setError('');
    } catch (reason) { setError(`${file.name}: ${reason.message}`); }
  };
  const onDrop = (event) => { event.preventDefault(); open(event.dataTransfer.files[0]); };
  if (play) return html`<${Player} key=${play.events[0]?.at} play=${play} onClose=${() => { setPlay(null); history.pushState(null, '', '/replay'); dispatchEvent(new Event('popstate')); }} />`;
  return html`<section class="card drop" onDragOver=${(event) => event.preventDefault()} onDrop=${onDrop}>
    <h2>Replay a drill</h2>
    <p class="soft"><code>flashblocks drill run NAME --report DIR</code> writes a history to <code>DIR/NAME.history.jsonl</code>.
      Drop or select that file to replay it flashblock by flashblock:</p>
    <input type="file" accept=".jsonl,.gz" aria-label="drill history file" onChange=${(event) => open(event.target.files[0])} />
    ${saved.length > 0 && html`<h3>Saved histories</h3><ul class="saved">${saved.map((name) => html`<li key=${name}><a href=${`/replay/${name}`}>${name}</a></li>`)}</ul>`}
    ${error && html`<p class="bad" role="alert">${error}</p>`}
  </section>`;
}

function Player({ play, onClose }) {
  const first = play.events[0].at, last = play.events.at(-1).at;
  const [at, setAt] = useState(first + 1);
  const [speed, setSpeed] = useState(1);
  const [running, setRunning] = useState(true);
  const marks = useMemo(() => modelAt(play, last).feed.filter((entry) => entry.kind !== 'component'), [play]);
  const model = useMemo(() => modelAt(play, at), [play, at]);

  useEffect(() => {
    if (!running) return undefined;
    const timer = setInterval(() => setAt((now) => {
      const next = now + (speed * REDRAW_INTERVAL_MS) / 1000;
      if (next >= last) setRunning(false);
      return Math.min(next, last);
    }), REDRAW_INTERVAL_MS);
    return () => clearInterval(timer);
  }, [running, speed]);

  const jump = (entry) => { if (entry) { setAt(entry.at - LEAD_IN_S); setSpeed(0.1); } };
  return html`<section class="card player" aria-label="replay">
    <div class="row"><h2>${play.title} <span class=${`badge ${play.verdict}`}>${{ pass: '✓ all guarantees held', fail: '✕ a guarantee was violated' }[play.verdict] ?? play.verdict}</span></h2>
      <button class="quiet" onClick=${onClose}>choose another</button></div>
    <p class="soft small">${play.text}</p>
    <div class="controls">
      <button onClick=${() => jump(marks.findLast((entry) => entry.at - LEAD_IN_S < at - 0.05))} aria-label="previous event">‹</button>
      <button onClick=${() => { if (at >= last) setAt(first); setRunning(!running); }}>${running ? 'pause' : 'play'}</button>
      <button onClick=${() => jump(marks.find((entry) => entry.at - LEAD_IN_S > at + 0.05))} aria-label="next event">›</button>
      <div class="choice" role="group" aria-label="speed">${Object.entries(SPEEDS).map(([text, value]) => html`
        <button aria-pressed=${speed === value} onClick=${() => setSpeed(value)}>${text}</button>`)}</div>
      <div class="slide"><input type="range" aria-label="replay position" min=${first} max=${last} step="0.05" value=${at} onInput=${(event) => setAt(+event.target.value)} />
        ${marks.map((entry) => html`<i key=${`${entry.kind}${entry.at}`} class=${entry.kind} style=${`left:${(100 * (entry.at - first)) / (last - first)}%`}></i>`)}</div>
      <time>${clock(at)} · ${(at - first).toFixed(1)} s</time>
    </div></section>
    <${Live} model=${model} now=${at} initialSpan=${20} />`;
}

function modelAt(play, until) {
  const model = new ClusterModel({ ...DEFAULT_CLUSTER, groups: play.groups });
  for (const event of play.events) {
    if (event.at > until) break;
    model.add(event);
  }
  return model;
}
