// Formatting of numbers, times and component states for display.

export const count = (value) => value.toLocaleString('en');
export const hex = (number) => `0x${number.toString(16)}`;
export const ms = (seconds) => (seconds >= 10 ? `${seconds.toFixed(0)} s` : seconds >= 1 ? `${seconds.toFixed(1)} s` : `${Math.round(seconds * 1000)} ms`);
/** Format the pause that a failover's leader measured, as the commands do. Without that, format the one seen here. */
export const pause = (model, { epoch, idleS }) => {
  const measured = model.causeOf.get(epoch)?.took_ms;
  return measured ? `${measured.toFixed(1)} ms` : `about ${ms(idleS)}`;
};
/** Compare the longest silence of a failover, if this page saw it, with the time between two flashblocks. */
export const normally = ({ cluster }, { silenceS }) => {
  const intervalMs = cluster.block_time_s < 1 ? 1000 * cluster.block_time_s : cluster.flashblock_time_ms;
  if (!silenceS) return `flashblocks are ${intervalMs} ms apart`;
  return Math.round(1000 * silenceS) > intervalMs ? `normally ${intervalMs} ms` : 'no delay for subscribers';
};
export const clock = (at) => new Date(at * 1000).toLocaleTimeString('en-GB');
export const gas = (value) => (value >= 1e6 ? `${(value / 1e6).toFixed(1)}\u00a0M` : value >= 1e3 ? `${(value / 1e3).toFixed(0)}\u00a0k` : `${value}`);
const UNITS = [[86400, 'd'], [3600, 'h'], [60, 'min'], [0, 's']];
/** Format the time since `at` (Unix seconds) in its largest unit. */
export const ago = (at, now = Date.now() / 1000) => {
  const passed = Math.max(0, now - at);
  const [size, unit] = UNITS.find(([from]) => passed >= from);
  return `${Math.floor(passed / (size || 1))} ${unit} ago`;
};
export const plural = (number, word) => `${count(number)} ${word}${number === 1 ? '' : 's'}`;

export const STATES = {
  well: { glyph: '✓', text: 'healthy' },
  unwell: { glyph: '!', text: 'unhealthy' },
  hung: { glyph: '‖', text: 'suspended' },
  down: { glyph: '✕', text: 'down' },
  starting: { glyph: '↻', text: 'starting' },
  unknown: { glyph: '?', text: 'unknown' },
};
