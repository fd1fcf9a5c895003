// The cluster's state and recent history, built from the server's events, live or replayed. Uses no clock and no DOM.

const RETENTION_S = 600;
const BLOCKS_MAX = 3000; // enough for the retention period with 200 ms blocks
const STALL_S = 1; // a longer pause between flashblocks is reported as a stall
const STALLS_MERGED_S = 60; // stalls that are less than this apart share one entry of the feed
const UNMONITORED_S_MIN = 1; // the monitor restarts faster than this when the cluster is scaled
const FAILOVER_LEAD_S = 5; // a silence this long before a failover belongs to it, as when a builder hangs
const SAME_FAULT_S = 0.5;
const DATED_BY_END = ['restart', 'failover', 'election', 'quorum-back', 'host-back'];
const BACKLOG_S = 0.5; // a proxy first sends its backlog of the open block in one burst

export class ClusterModel {
  constructor(cluster) {
    this.cluster = cluster;
    this.blocks = new Map(); // number → { number, cells, gasLimit }
    this.earlierBlocks = new Map(); // number → user transactions, of recent blocks that the stream did not show
    this.groupOf = new Map(); // epoch → group
    this.causeOf = new Map(); // epoch → { component, reason, trace_id, took_ms }
    this.tenures = []; // { epoch, from, to }
    this.components = new Map(); // name → { state, words, since }
    this.outages = []; // { name, state, from, to }
    this.feed = []; // entries of the event feed, oldest first
    this.timeline = { events: [], complete: false }; // from the trace files; a replay has none
    this.faults = [];
    this.latencies = [];
    this.guarantees = new Map();
    this.pauses = []; // { from, to }: periods without monitoring
    this.leadership = null; // { group, epoch, quorum_problem }, as the conductors report it; a replay has none
    this.isDisconnected = false; // the cluster or the connection is gone
    this.drill = null; // the last drill started from the page
    this.last = null;
    this.gaps = 0;
    this.now = 0;
    this.streamOpenedAt = -Infinity; // when the stream was opened
  }

  add(event) {
    this.now = Math.max(this.now, event.at);
    this[`on_${event.kind}`]?.(event);
    this.prune();
    return this;
  }

  /** Return the current leader as { group, epoch }, or null if there is none or it is unknown. */
  leader() {
    const { group, epoch } = this.leadership ?? { group: this.groupOf.get(this.last?.epoch), epoch: this.last?.epoch };
    return group ? { group, epoch } : null;
  }

  /** Note that no more events will arrive. The next connection builds a new model. */
  disconnect() {
    this.isDisconnected = true;
    this.on_watching({ at: this.now, on: false });
    if (this.drill?.state === 'runs') this.drill = null;
  }

  endTenure(at) {
    const tenure = this.tenures.at(-1);
    if (tenure) tenure.to ??= this.last?.at ?? at;
  }

  /** Return the last failover as { epoch, idleS }. `idleS` is missing if it was not seen in the stream. */
  lastFailover() {
    const seen = this.feed.findLast((entry) => entry.kind === 'failover');
    const reported = [...this.causeOf.values()].sort((one, other) => one.epoch - other.epoch).findLast((cause) => cause.took_ms !== null);
    return reported && reported.epoch > (seen?.epoch ?? 0) ? reported : seen;
  }

  /** Return the longest time between two flashblocks that ended after `since`, in seconds. */
  longestSilence(since) {
    const cells = [...this.blocks.values()].flatMap((block) => block.cells.filter((cell) => cell.at >= since));
    return Math.max(0, ...cells.map((cell) => cell.since));
  }

  on_flashblock(event) {
    const { last } = this;
    if (last && (event.number < last.number || (event.number === last.number && event.index <= last.index))) return;
    if (!last) this.forgetBlocksAbove(event.number); // a rewind may have been missed
    const isLive = last && last.at > this.streamOpenedAt + BACKLOG_S;
    const cell = { ...event, since: isLive ? event.at - last.at : null };
    if (!this.blocks.has(event.number)) this.blocks.set(event.number, { number: event.number, cells: [], gasLimit: 0 });
    const block = this.blocks.get(event.number);
    block.cells[event.index] = cell;
    if (event.gas_limit) block.gasLimit = event.gas_limit;
    else if (!block.gasLimit) block.gasLimit = this.blocks.get(event.number - 1)?.gasLimit ?? 0;
    const tenure = this.tenures.at(-1);
    if (tenure?.epoch !== event.epoch || tenure.to !== null) {
      this.endTenure(event.at);
      this.tenures.push({ epoch: event.epoch, from: event.at, to: null });
    }
    if (isLive && last.epoch !== event.epoch) {
      this.feed.push({
        at: event.at, kind: 'failover', epoch: event.epoch, before: last.epoch, idleS: cell.since,
        silenceS: this.longestSilence(event.at - FAILOVER_LEAD_S), number: event.number, index: event.index, within: event.index > 0,
      });
    } else if (cell.since > STALL_S) this.addStall(cell);
    this.last = cell;
  }

  addStall({ at, since, number, index }) {
    const earlier = this.feed.findLast((entry) => entry.kind === 'stall' && at - entry.at < STALLS_MERGED_S);
    const longest = earlier?.idleS > since ? earlier : { idleS: since, number, index };
    this.feed = this.feed.filter((entry) => entry !== earlier);
    this.feed.push({ ...longest, at, kind: 'stall', times: (earlier?.times ?? 0) + 1, first: earlier?.first ?? at - since });
  }

  forgetBlocksAbove(newest) {
    for (const blocks of [this.blocks, this.earlierBlocks]) {
      for (const number of [...blocks.keys()]) if (number > newest) blocks.delete(number);
    }
  }

  on_gap(event) {
    this.gaps += 1;
    this.feed.push({ ...event, kind: 'gap' });
  }

  on_rewound(event) {
    this.forgetBlocksAbove(event.number);
    this.last = null;
    this.feed.push(event);
  }

  on_leads(event) {
    this.groupOf.set(event.epoch, event.group);
  }

  on_leadership(event) {
    if (Boolean(event.quorum_problem) !== Boolean(this.leadership?.quorum_problem)) this.feed.push({ ...event, kind: 'quorum' });
    if (!event.group) this.endTenure(event.at);
    this.leadership = event;
  }

  on_cause(event) {
    this.causeOf.set(event.epoch, event);
  }

  on_timeline(timeline) {
    this.timeline = timeline;
  }

  /**
   * Return the feed with the events that the cluster has recorded, oldest first. If those are `complete`, they replace
   * what the page infers from states. A failover that it saw, or a fault that it injected, keeps its fuller entry.
   */
  entries() {
    const { events, complete } = this.timeline;
    const isShown = (event) => this.feed.some((entry) => entry.kind === event.kind && (entry.kind === 'failover'
      ? this.causeOf.get(entry.epoch)?.trace_id === event.trace_id
      : entry.kind === 'fault' && Math.abs(entry.at - event.started_at) < SAME_FAULT_S));
    const recorded = events.filter((event) => !isShown(event)).map((event) => ({
      kind: 'recorded', name: event.trace_id, event,
      at: event.started_at + (DATED_BY_END.includes(event.kind) ? event.duration_ms / 1000 : 0),
    }));
    const own = this.feed.filter((entry) => !(complete && ['component', 'quorum'].includes(entry.kind)));
    return [...own, ...recorded].sort((one, other) => one.at - other.at);
  }

  on_component(event) {
    const before = this.components.get(event.name);
    const isDown = event.state === 'down' || event.state === 'hung';
    const failed = isDown || (event.state !== 'well' && Boolean(before?.failed)); // true from a failure until the component is healthy again
    if (before?.state !== event.state) {
      const outage = this.outages.findLast((each) => each.name === event.name && each.to === null);
      if (outage) outage.to = event.at;
      if (event.state !== 'well') this.outages.push({ name: event.name, state: event.state, failed, from: event.at, to: null });
      if (before && (isDown || (before.failed && !failed))) {
        this.feed.push({ at: event.at, kind: 'component', name: event.name, state: event.state });
      }
    }
    this.components.set(event.name, { state: event.state, words: event.words, failed });
  }

  on_deed(event) {
    this.faults = this.faults.filter((fault) => fault.number !== event.number);
    this.faults.push(event);
    this.feed.push({ ...event, kind: 'fault' });
  }

  on_drill(event) {
    this.drill = event;
  }

  on_latency(event) {
    this.latencies.push(event);
  }

  on_promise(event) {
    const before = this.guarantees.get(event.number);
    this.guarantees.set(event.number, event);
    if (!event.kept && before?.kept !== false) this.feed.push({ ...event, kind: 'violation' });
  }

  /** Forget every current state when the monitoring stops or starts. Only the violations remain true. */
  on_watching(event) {
    this.endTenure(event.at);
    for (const outage of this.outages) outage.to ??= event.at;
    for (const [number, { kept }] of this.guarantees) if (kept) this.guarantees.delete(number);
    this.components.clear();
    this.leadership = null;
    this.last = null;
    const pause = this.pauses.find((each) => each.to === null);
    if (event.on) this.streamOpenedAt = event.at;
    if (event.on && pause) {
      pause.to = event.at;
      if (pause.to - pause.from > UNMONITORED_S_MIN) this.feed.push({ at: event.at, kind: 'unmonitored', first: pause.from });
    } else if (!event.on && !pause) this.pauses.push({ from: event.at, to: null });
  }

  prune() {
    const old = this.now - RETENTION_S;
    const isRecent = (each) => (each.to === undefined ? each.at : each.to ?? Infinity) >= old;
    for (const name of ['tenures', 'outages', 'feed', 'faults', 'latencies', 'pauses']) {
      if (this[name].length && !isRecent(this[name][0])) this[name] = this[name].filter(isRecent);
    }
    if (this.blocks.size > BLOCKS_MAX) this.blocks.delete(this.blocks.keys().next().value);
  }
}
