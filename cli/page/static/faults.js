// Fault injection controls for a component, a group or the leader, and the drills available on this cluster.

import { html, useEffect, useRef, useState } from './vendor/preact.js';
import { STATES } from './format.js';

const LEADER_FAULTS = [
  ['kill', 'leader/conductor', 'Kill the leader', 'SIGKILL to its conductor'],
  ['kill', 'leader', 'Kill its group', 'SIGKILL to every process'],
  ['hang', 'leader', 'Suspend its group', 'SIGSTOP, then SIGCONT'],
  ['partition', 'leader', 'Partition its group', 'drop its packets'],
  ['transfer', 'leader', 'Transfer leadership', 'a planned handover'],
];
const FAULT_LABELS = { kill: 'Kill', hang: 'Suspend', restart: 'Restart' };
const GROUP_FAULT_LABELS = { partition: 'Partition this group', transfer: 'Make this group the leader', transferAway: 'Transfer leadership' };

/** Return [run, isBusy, error, clearError], where `run(click, method, ...params)` sends one command per gesture, and returns whether it succeeded. */
function useCommand(connection) {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState('');
  const run = async (click, ...command) => {
    if (click.detail > 1) return false; // the rest of a double click, which may have begun on another element
    setError('');
    setBusy(true);
    try {
      await connection.command(...command);
      return true;
    } catch (reason) {
      setError(reason.message);
      return false;
    } finally { setBusy(false); }
  };
  return [run, isBusy, error, () => setError('')];
}

export function FaultControls({ page, model }) {
  const [run, isBusy, error] = useCommand(page.connection);
  const leader = model.leader()?.group;
  const button = (kind) => page.buttons.find((each) => each.kind === kind);
  return html`<div class="fault-buttons" role="group" aria-label="inject a fault">${LEADER_FAULTS.map(([kind, selector, label, caption]) => {
      const { text, missing } = button(kind);
      return html`<button class="fault-button" disabled=${Boolean(missing) || !leader} aria-busy=${isBusy} title=${missing ?? text}
        onClick=${(click) => isBusy || run(click, 'page_press', kind, selector, leader)}>
        <strong>${label}</strong><small>${missing ? 'requires root and nft' : caption}</small></button>`;
    })}</div>
    ${error && html`<p class="bad" role="alert">${error}</p>`}`;
}

export function Drills({ page, model }) {
  const [chosen, setChosen] = useState(page.drills[0]?.name);
  const [run, isBusy, error, clearError] = useCommand(page.connection);
  const drill = page.drills.find((each) => each.name === chosen);
  const { drill: progress } = model;
  const isRunning = progress?.state === 'runs';
  useEffect(() => { if (!isRunning) clearError(); }, [isRunning]);
  if (!drill) return null;
  const topics = [...new Set(page.drills.map((each) => each.topic))];
  return html`<section class="card drills"><h2>Drills</h2>
    <label>Inject a fault under load, and check the guarantees:${' '}
      <select value=${chosen} onChange=${(event) => setChosen(event.target.value)}>
        ${topics.map((topic) => html`<optgroup key=${topic} label=${topic}>${page.drills.filter((each) => each.topic === topic).map(({ name, slow, title }) => html`
          <option key=${name} value=${name} title=${title}>${name}${slow ? ' (slow)' : ''}</option>`)}</optgroup>`)}</select></label>
    <button class="quiet" disabled=${isRunning || isBusy || model.isDisconnected} onClick=${(click) => run(click, 'page_drill', chosen)}>run drill</button>
    <span class="soft small">${drill.title}. The stream ${drill.expects}.</span>
    ${error && html`<p class="bad" role="alert">${error}</p>`}
    ${progress && html`<p class="progress" role="status"><strong>${progress.name}</strong> <span class=${`badge ${progress.state}`}>${{ pass: '✓ passed', fail: '✕ failed', runs: '… running', 'given up': 'aborted' }[progress.state] ?? progress.state}</span>${' '}
      ${progress.text} ${progress.kept && html`<a href=${`/replay/${progress.kept}`}>view replay</a>`}</p>`}
  </section>`;
}

/** Dialog with the faults for one component and its group. Escape closes it. */
export function ComponentMenu({ page, model, name, onClose }) {
  const dialog = useRef();
  const [run, isBusy, error] = useCommand(page.connection);
  useEffect(() => dialog.current.showModal(), []);
  const [group, component] = name.split('/');
  const isGroup = group in model.cluster.groups;
  const leader = model.leader()?.group;
  const inject = async (click, kind, selector) => {
    if (!isBusy && await run(click, 'page_press', kind, selector, leader)) onClose();
  };
  const title = (kind, selector) => {
    if (FAULT_LABELS[kind]) return `${FAULT_LABELS[kind]} ${selector.includes('/') ? component : 'the whole group'}`;
    return GROUP_FAULT_LABELS[kind === 'transfer' && group === leader ? 'transferAway' : kind];
  };
  const buttonsFor = (includeGroupFaults, selector) => page.buttons.filter((each) => includeGroupFaults || !each.of_groups).map(({ kind, text, missing }) => html`
    <button class="fault-button" disabled=${Boolean(missing)} title=${missing ?? ''} onClick=${(click) => inject(click, kind, selector)}><strong>${title(kind, selector)}</strong><small>${missing ?? text}</small></button>`);
  const { state, words } = model.components.get(name) ?? { state: 'unknown', words: 'no status' };
  return html`<dialog ref=${dialog} onClose=${onClose} onClick=${(event) => event.target === dialog.current && onClose()}>
    <div class="row"><h2>${name}</h2><button class="quiet" onClick=${onClose}>close</button></div>
    <p class="soft">${STATES[state].text}: ${words}</p>
    <div class="fault-buttons">${buttonsFor(false, name)}</div>
    ${isGroup && html`<h3>${group}</h3><div class="fault-buttons">${buttonsFor(true, group)}</div>`}
    ${error && html`<p class="bad" role="alert">${error}</p>`}
  </dialog>`;
}
