// Replay of a saved drill history, with speed control, event-by-event stepping and a seek slider.

import { html, useEffect, useMemo, useRef, useState } from './vendor/preact.js';
import { Live } from './live.js';
import { ClusterModel } from './model.js';
import { navigate, unescaped } from './routes.js';
import { clock, count } from './format.js';

const SPEEDS = { '1/10': 0.1, '1/4': 0.25, '1×': 1, '5×': 5 };
const REDRAW_INTERVAL_MS = 100;
const LEAD_IN_S = 0.3; // stepping lands slightly before the event
const DEFAULT_CLUSTER = { chain_id: 0, block_time_s: 2, flashblock_time_ms: 200, others: {} };
const VERDICTS = { pass: '✓ passed', fail: '✕ failed', inconclusive: '? inconclusive' };
const FINDINGS_MAX = 10;

let lastPosition = null; // of the player, to return to after a visit to another view

/** Return the replay data of a history file. The server reads the file as `flashblocks drill report` does. */
async function upload(file, bytesMax) {
  if (file.size > bytesMax) throw new Error(`larger than the limit of ${count(bytesMax)} bytes; use flashblocks drill report`);
  const response = await fetch('/replay', { method: 'POST', body: await file.arrayBuffer() })
    .catch(() => { throw new Error('the page’s server does not respond; try again'); });
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}

export function Replay({ page: { connection }, path }) {
  const name = unescaped(path.split('/')[2] ?? '');
  if (name) return html`<${SavedReplay} key=${name} connection=${connection} name=${name} />`;
  const play = history.state?.uploaded;
  return play ? html`<${Player} key=${idOf(play)} play=${play} />` : html`<${Chooser} connection=${connection} />`;
}

const idOf = (play) => `${play.title} ${play.events[0].at} ${play.events.length}`;

function SavedReplay({ connection, name }) {
  const [{ play, error }, setState] = useState({});
  useEffect(() => { connection.call('page_kept', name).then((loaded) => setState({ play: loaded }), (reason) => setState({ error: reason.message })); }, []);
  if (error) return html`<${Chooser} connection=${connection} initialError=${error} />`;
  return play ? html`<${Player} play=${play} />` : html`<p class="soft" role="status">Checking ${name} …</p>`;
}

function Chooser({ connection, initialError }) {
  const [saved, setSaved] = useState([]);
  const [{ reading, error }, setState] = useState({ error: initialError });
  const isShown = useRef(true);
  useEffect(() => {
    connection.call('page_kept').then(setSaved, (reason) => setState({ error: reason.message }));
    return () => { isShown.current = false; };
  }, []);
  const open = async (file) => {
    if (!file) return;
    setState({ reading: file.name });
    try {
      const uploaded = await upload(file, await connection.call('page_uploadLimit'));
      if (isShown.current) navigate('/replay', { state: { uploaded } });
    } catch (reason) { setState({ error: `${file.name}: ${reason.message}` }); }
  };
  const onDrop = (event) => { event.preventDefault(); open(event.dataTransfer.files[0]); };
  const onChange = ({ target }) => { open(target.files[0]); target.value = ''; }; // the same file may be chosen again
  return html`<section class="card drop" onDragOver=${(event) => event.preventDefault()} onDrop=${onDrop}>
    <h2>Replay a drill</h2>
    <p class="soft"><code>flashblocks drill run NAME --report DIR</code> writes a history to <code>DIR/NAME.history.jsonl</code>.
      Drop or select that file to replay it flashblock by flashblock:</p>
    <input type="file" accept=".jsonl,.gz,.zst" aria-label="drill history file" onChange=${onChange} />
    ${reading && html`<p class="soft" role="status">Checking ${reading} …</p>`}
    ${error && html`<p class="bad long" role="alert">${error}</p>`}
    ${saved.length > 0 && html`<h3>Saved histories</h3><ul class="saved">${saved.map((name) => html`<li key=${name}><a href=${`/replay/${name}`}>${name}</a></li>`)}</ul>`}
  </section>`;
}

function Findings({ title, texts }) {
  return texts.length > 0 && html`<h3>${title}</h3><ul class="findings long">${texts.slice(0, FINDINGS_MAX).map((text) => html`<li>${text}</li>`)}
    ${texts.length > FINDINGS_MAX && html`<li>… and ${count(texts.length - FINDINGS_MAX)} more</li>`}</ul>`;
}

function Player({ play }) {
  const first = play.events[0].at, last = play.events.at(-1).at;
  const start = lastPosition?.id === idOf(play) ? lastPosition : { at: Math.min(first + 1, last), speed: 1, running: true };
  const [at, setAt] = useState(start.at);
  const [speed, setSpeed] = useState(start.speed);
  const [running, setRunning] = useState(start.running);
  lastPosition = { id: idOf(play), at, speed, running };
  const whole = useMemo(() => modelAt(play, last), [play]);
  const marks = whole.feed.filter((entry) => entry.kind !== 'component');
  // The checker evaluates the whole history, so the guarantees do not depend on the position.
  const model = useMemo(() => Object.assign(modelAt(play, at), { guarantees: whole.guarantees }), [play, at]);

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
    <div class="row"><h2>${play.title} <span class=${`badge ${play.verdict}`}>${VERDICTS[play.verdict]}</span></h2>
      <button class="quiet" onClick=${() => navigate('/replay')}>choose another</button></div>
    <p class="soft small">${play.text}</p>
    <${Findings} title="Violations" texts=${play.violations} /><${Findings} title="Doubts" texts=${play.doubts} />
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
