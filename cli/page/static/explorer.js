// Block explorer views for blocks, transactions and addresses, at the URLs that explorers conventionally use.

import { html, useEffect, useState } from './vendor/preact.js';
import { Strip, sizeOf } from './blocks.js';
import { addAbi, ether, gwei, checksummed } from './decode.js';
import { readText } from './files.js';
import { Copy, Decoded, Properties, Hash, Name, usePromise } from './widgets.js';
import { Transaction } from './transaction.js';
import { ago, count, gas, plural } from './format.js';

const SCAN_BATCH_BLOCKS = 50;
const hex = (number) => `0x${number.toString(16)}`;

/** Return a pasted hash or address as JSON-RPC writes it, and any other text trimmed. */
function normalizeHex(text) {
  const digits = /^(?:0x)?([0-9a-f]{40}|[0-9a-f]{64})$/i.exec(text.trim())?.[1];
  return digits ? `0x${digits.toLowerCase()}` : text.trim();
}

/** Return the URL for a search term: a block number, a block or transaction hash, or an address. */
export async function resolveSearch(connection, text) {
  const id = normalizeHex(text.replace(/,/g, ''));
  if (/^\d+$/.test(id)) return `/block/${id}`;
  if (/^0x[0-9a-f]{40}$/i.test(id)) return `/address/${id}`;
  if (/^0x[0-9a-f]{64}$/i.test(id)) {
    return (await connection.call('eth_getTransactionByHash', id)) || !(await connection.call('eth_getBlockByHash', id, false)) ? `/tx/${id}` : `/block/${id}`;
  }
  throw new Error('enter a block number, a block or transaction hash, or an address');
}

export function Explorer({ page, model, path }) {
  const [, kind, given = ''] = path.split('/');
  const id = normalizeHex(given.replaceAll('%20', ' '));
  const View = { tx: Transaction, block: Block, address: Address }[kind];
  return html`<${View} key=${path} ...${{ page, model, id }} /><${DropAbi} />`;
}

/** Format a block's time, with fractional seconds on chains that have several blocks per second. */
function formatBlockTime({ timestamp, timestampMs }) {
  const more = timestampMs === undefined ? {} : { fractionalSecondDigits: 1 };
  const shown = { year: 'numeric', month: '2-digit', day: '2-digit', hour: '2-digit', minute: '2-digit', second: '2-digit', timeZoneName: 'short' };
  return new Date(timestampMs === undefined ? 1000 * timestamp : +timestampMs).toLocaleString('en-GB', { ...shown, ...more });
}

function Block({ page: { connection }, model, id }) {
  const byHash = /^0x.{64}$/.test(id);
  const [block, error] = usePromise(() => connection.call(byHash ? 'eth_getBlockByHash' : 'eth_getBlockByNumber', byHash || /^[a-z]/i.test(id) ? id : hex(+id), true), [id], (found) => !found);
  if (!block) return html`<section class="card"><h2>Block ${id}</h2><p class="soft">${error || 'not found (yet)'}</p></section>`;
  const number = +block.number;
  const streamed = model.blocks.get(number);
  return html`<section class="card">
    <div class="row"><h2>Block ${count(number)}</h2><span><a href=${`/block/${number - 1}`}>← previous</a> · <a href=${`/block/${number + 1}`}>next →</a></span></div>
    <${Properties} of=${{
      hash: html`<${Hash} value=${block.hash} />`,
      time: formatBlockTime(block),
      'built by': streamed && html`<${Strip} model=${model} block=${streamed} size=${sizeOf(model, streamed)} />`,
      gas: `${gas(+block.gasUsed)} used of ${gas(+block.gasLimit)}`,
      'base fee': gwei(block.baseFeePerGas),
      parent: html`<a href=${`/block/${number - 1}`}><${Hash} value=${block.parentHash} plain /></a>`,
      'state root': html`<${Hash} value=${block.stateRoot} />`,
    }} />
    <${Copy} url=${model.cluster.rpc?.http} method="eth_getBlockByNumber" params=${[block.number, true]}
      cast=${`cast block ${number}`} viem=${`await client.getBlock({ blockNumber: ${number}n, includeTransactions: true })`} />
    <h3>${plural(block.transactions.length, 'transaction')}</h3><${Transactions} of=${block.transactions} />
  </section>`;
}

function Transactions({ of, about }) {
  return html`<div class="scroll"><table><thead><tr>${about && html`<th>block</th><th>age</th>`}<th>hash</th><th>from</th><th>to</th><th>method</th><th class="number">value</th></tr></thead><tbody>
    ${of.map((each) => html`<tr key=${each.hash}>${about && html`<td><a href=${`/block/${+each.blockNumber}`}>${count(+each.blockNumber)}</a></td><td>${ago(each.at)}</td>`}
      <td><a href=${`/tx/${each.hash}`}><${Hash} value=${each.hash} plain /></a></td>
      <td><${Name} address=${each.from} self=${about} /></td><td>${each.to ? html`<${Name} address=${each.to} self=${about} />` : 'a new contract'}</td>
      <td><${Decoded} input=${each.input} short /></td><td class="number">${+each.value ? ether(each.value) : ''}</td></tr>`)}
  </tbody></table></div>`;
}

function Address({ page: { connection }, model, id: given }) {
  const id = checksummed(given);
  const query = (method, ...more) => connection.call(method, id, ...more);
  const [state, error] = usePromise(() => Promise.all([query('eth_getBalance', 'pending'), query('eth_getTransactionCount', 'pending'), query('eth_getCode', 'latest')]), [id]);
  const [found, setFound] = useState([]);
  const [scanned, setScanned] = useState(null); // the oldest block scanned so far
  const scan = async () => {
    const last = scanned === null ? +(await connection.call('eth_blockNumber')) : scanned - 1;
    const numbers = Array.from({ length: Math.min(SCAN_BATCH_BLOCKS, last + 1) }, (_, index) => last - index);
    const blocks = await Promise.all(numbers.map((number) => connection.call('eth_getBlockByNumber', hex(number), true)));
    const involvesAddress = (each) => [each.from, each.to].some((address) => address?.toLowerCase() === id.toLowerCase());
    setFound((before) => [...before, ...blocks.flatMap((block) => (block?.transactions ?? []).filter(involvesAddress).reverse().map((each) => ({ ...each, at: +block.timestamp })))]);
    setScanned(numbers.at(-1));
  };
  useEffect(() => { scan(); }, [id]);
  const [balance, nonce, code] = state ?? [];
  const size = code ? (code.length - 2) / 2 : 0;
  return html`<section class="card"><h2><${Name} address=${id} self=${id} /> ${size ? 'a contract' : 'an account'}</h2>
    ${error && html`<p class="bad">${error}</p>`}
    ${state && html`<${Properties} of=${{
      address: html`<${Hash} value=${id} whole />`,
      balance: ether(balance),
      'transactions sent': count(+nonce),
      code: size ? html`<details><summary>${count(size)} bytes</summary><code class="long">${code}</code></details>` : null,
    }} />`}
    <${Copy} url=${model.cluster.rpc?.http} method="eth_getBalance" params=${[id, 'pending']}
      cast=${`cast balance ${id} --block pending`} viem=${`await client.getBalance({ address: '${id}', blockTag: 'pending' })`} />
    <h3>Transactions, newest first</h3>
    ${found.length > 0 ? html`<${Transactions} of=${found} about=${id} />` : html`<p class="soft">none in the scanned blocks</p>`}
    ${scanned !== null && html`<p class="soft small">scanned back to block ${count(scanned)}${scanned > 0 && html` <button class="quiet" onClick=${scan}>scan more</button>`}</p>`}
  </section>`;
}

function DropAbi() {
  const [text, setText] = useState('');
  const loadAbi = async (file) => {
    try { setText(`loaded ${addAbi(await readText(file))} ABI entries from ${file.name}`); } catch (reason) { setText(`${file.name}: ${reason.message}`); }
  };
  useEffect(() => {
    const over = (event) => event.preventDefault();
    const drop = (event) => { event.preventDefault(); if (event.dataTransfer.files[0]) loadAbi(event.dataTransfer.files[0]); };
    addEventListener('dragover', over);
    addEventListener('drop', drop);
    return () => { removeEventListener('dragover', over); removeEventListener('drop', drop); };
  }, []);
  return html`<p class="soft small"><label>To decode your own contract, drop its ABI or build artefact here, or select it: <input type="file" accept=".json,.abi,.txt,.gz" onChange=${(event) => loadAbi(event.target.files[0])} /></label> <span role="status">${text}</span></p>`;
}
