// The explorer's URLs, which follow the conventions of block explorers, and what users paste into them or search for.

const BLOCK_TAGS = ['earliest', 'finalized', 'safe', 'latest', 'pending'];

/** Return `digits` hex digits as JSON-RPC writes them, or undefined. */
function parseHex(text, digits) {
  const found = new RegExp(`^(?:0x)?([0-9a-f]{${digits}})$`, 'i').exec(text);
  return found ? `0x${found[1].toLowerCase()}` : undefined;
}

/** Return a block number, which may have thousands separators, in decimal digits, or undefined. */
function parseNumber(text, hexAllowed) {
  const isNumber = /^(\d+|\d{1,3}(,\d{3})+)$/.test(text) || (hexAllowed && /^0x[0-9a-f]{1,16}$/i.test(text));
  const number = Number(text.replaceAll(',', ''));
  return isNumber && Number.isSafeInteger(number) ? `${number}` : undefined;
}

const parseTag = (text) => BLOCK_TAGS.find((tag) => tag === text.toLowerCase());

const KINDS = new Map([
  ['tx', { parse: (text) => parseHex(text, 64), expected: 'a transaction hash, which is 0x and 64 hex digits' }],
  ['address', { parse: (text) => parseHex(text, 40), expected: 'an address, which is 0x and 40 hex digits' }],
  ['block', {
    parse: (text) => parseHex(text, 64) ?? parseNumber(text, true) ?? parseTag(text),
    expected: 'a block number, a block hash of 0x and 64 hex digits, or a tag such as latest',
  }],
]);

/** Return the text of a part of a URL. Malformed escapes stay as they are. */
export function unescaped(text) {
  try { return decodeURIComponent(text); } catch { return text; }
}

/** Return { kind, id } for a path of the explorer, or { problem }. */
export function parsePath(path) {
  const [, kind, ...rest] = path.replace(/\/+$/, '').split('/');
  if (!KINDS.has(kind)) return { problem: `There is no page at ${unescaped(path)}. The explorer has /tx/HASH, /block/NUMBER and /address/ADDRESS.` };
  const { parse, expected } = KINDS.get(kind);
  const given = unescaped(rest.join('/')).trim();
  const id = parse(given);
  return id ? { kind, id } : { problem: given ? `“${given}” is not ${expected}.` : `This URL lacks ${expected}.` };
}

/** Return the path for a search term. The transaction view forwards a block's hash to the block. */
export function resolveSearch(term) {
  const text = term.trim();
  const paths = { tx: parseHex(text, 64), address: parseHex(text, 40), block: parseNumber(text, false) ?? parseTag(text) };
  const found = Object.entries(paths).find(([, id]) => id);
  if (!found) throw new Error('enter a block number, a hash (0x and 64 hex digits) or an address (0x and 40)');
  return `/${found.join('/')}`;
}

/** Show the view at `path`. The browser keeps `state` with the history entry, also across a reload. */
export function navigate(path, { state = null, replace = false } = {}) {
  history[replace ? 'replaceState' : 'pushState'](state, '', path);
  dispatchEvent(new Event('popstate'));
}
