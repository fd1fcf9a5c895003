// Block explorer views for blocks, transactions and addresses, at the URLs that explorers conventionally use.

import { html, useEffect, useState } from './vendor/preact.js';
import { Strip, sizeOf } from './blocks.js';
import { addAbi, ether, gwei, checksummed } from './decode.js';
import { readText } from './files.js';
import { LoadStatus, usePromise } from './polling.js';
import { parsePath } from './routes.js';
import { scanBlocks } from './scan.js';
import { Copy, Decoded, Properties, Hash, Name } from './widgets.js';
import { Transaction } from './transaction.js';
import { ago, count, gas, hex, plural } from './format.js';

export function Explorer({ page, model, path }) {
  const { kind, id, problem } = parsePath(path);
  if (problem || !model.cluster.rpc) {
    return html`<section class="card"><h2>Nothing to show</h2><p class="bad long" role="alert">${problem ?? 'The explorer needs an rpc-node, and this cluster has none.'}</p></section>`;
  }
  const View = { tx: Transaction, block: Block, address: Address }[kind];
  // The chain that was forked cannot change, so polling it would only use up its endpoint's quota.
  const mayChange = (number) => !(model.cluster.forked && number && +number <= model.cluster.forked.number);
  return html`<${View} key=${path} ...${{ page, model, id, mayChange }} /><${DropAbi} />`;
}

/** Format a block's time, with fractional seconds on chains that have several blocks per second. */
function formatBlockTime({ timestamp, timestampMs }) {
  const more = timestampMs === undefined ? {} : { fractionalSecondDigits: 1 };
  const shown = { year: 'numeric', month: '2-digit', day: '2-digit', hour: '2-digit', minute: '2-digit', second: '2-digit', timeZoneName: 'short' };
  return new Date(timestampMs === undefined ? 1000 * timestamp : +timestampMs).toLocaleString('en-GB', { ...shown, ...more });
}

/** Return { block }, which is null if the node has none. The transactions are fetched only if the block has changed. */
async function loadBlock(connection, id, before) {
  const read = (isFull) => connection.call(id.startsWith('0x') ? 'eth_getBlockByHash' : 'eth_getBlockByNumber', /^\d+$/.test(id) ? hex(+id) : id, isFull);
  const version = (block) => block && `${block.number} ${block.hash} ${block.transactions.length}`;
  return before?.block && version(await read(false)) === version(before.block) ? before : { block: await read(true) };
}

function Block({ page: { connection }, model, id, mayChange }) {
  const [found, error] = usePromise((before) => loadBlock(connection, id, before), [id], ({ block }) => !/^\d/.test(id) || mayChange(block?.number));
  const [head] = usePromise(() => connection.call('eth_blockNumber'), [], () => true);
  const status = html`<${LoadStatus} value=${found} error=${error} />`;
  const block = found?.block;
  if (!block) {
    return html`<section class="card"><h2 class="long">Block ${/^\d+$/.test(id) ? count(+id) : id}</h2>${status}
      ${found && !error && html`<p class="soft">The rpc-node has no such block.${head && html` Its newest is <a href=${`/block/${+head}`}>block ${count(+head)}</a>.`}</p>`}</section>`;
  }
  const number = +block.number;
  const streamed = model.blocks.get(number);
  return html`<section class="card">
    <div class="row"><h2>Block ${count(number)}</h2><span class="neighbours">
      ${number > 0 && html`<a href=${`/block/${number - 1}`}>← previous</a>`}${number < +head && html`<a href=${`/block/${number + 1}`}>next →</a>`}</span></div>
    ${status}
    <${Properties} of=${{
      hash: html`<${Hash} value=${block.hash} />`,
      time: formatBlockTime(block),
      'built by': streamed && html`<${Strip} model=${model} block=${streamed} size=${sizeOf(model, streamed)} />`,
      gas: `${gas(+block.gasUsed)} used of ${gas(+block.gasLimit)}`,
      'base fee': gwei(block.baseFeePerGas),
      parent: number > 0 && html`<a href=${`/block/${number - 1}`}><${Hash} value=${block.parentHash} plain /></a>`,
      'state root': html`<${Hash} value=${block.stateRoot} />`,
    }} />
    <${Copy} url=${model.cluster.rpc.http} method="eth_getBlockByNumber" params=${[block.number, true]}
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
  const query = (method, tag) => connection.call(method, id, tag);
  const [state, error] = usePromise(() => Promise.all([query('eth_getBalance', 'pending'), query('eth_getTransactionCount', 'latest'), query('eth_getCode', 'latest')]), [id], () => true);
  const [batches, setBatches] = useState(1);
  const [scan, scanError] = usePromise((before) => scanBlocks(connection, given, before, batches, model.cluster.forked?.number ?? 0), [id, batches], () => true);
  const [balance, nonce, code] = state ?? [];
  const size = code ? (code.length - 2) / 2 : 0;
  return html`<section class="card"><h2><${Name} address=${id} self=${id} /> ${state && (size ? 'a contract' : 'an account')}</h2>
    <${LoadStatus} value=${state && scan} error=${error || scanError} />
    ${state && html`<${Properties} of=${{
      address: html`<${Hash} value=${id} whole />`,
      balance: ether(balance),
      'transactions sent': count(+nonce),
      code: size ? html`<details><summary>${count(size)} bytes</summary><code class="long">${code}</code></details>` : null,
    }} />`}
    <${Copy} url=${model.cluster.rpc.http} method="eth_getBalance" params=${[id, 'pending']}
      cast=${`cast balance ${id} --block pending`} viem=${`await client.getBalance({ address: '${id}', blockTag: 'pending' })`} />
    ${scan && html`<${Scan} scan=${scan} address=${id} isBusy=${scan.batches < batches} onMore=${() => setBatches(batches + 1)} />`}
  </section>`;
}

function Scan({ scan: { found, oldest, newest, lacksOlder }, address, isBusy, onMore }) {
  return html`<h3>Transactions, newest first</h3>
    <p class="soft scan">${found.length ? count(found.length) : 'None'} in blocks ${count(oldest)} to ${count(newest)}.${lacksOlder && ` The rpc-node lacks block ${count(oldest - 1)}.`}${' '}
      ${oldest > 0 && html`<button class="quiet" disabled=${isBusy} onClick=${onMore}>scan more</button>`}</p>
    ${found.length > 0 && html`<${Transactions} of=${found} about=${address} />`}`;
}

function DropAbi() {
  const [text, setText] = useState('');
  const loadAbi = async (file) => {
    if (!file) return;
    try { setText(`loaded ${addAbi(await readText(file))} ABI entries from ${file.name}`); } catch (reason) { setText(`${file.name}: ${reason.message}`); }
  };
  useEffect(() => {
    const over = (event) => event.preventDefault();
    const drop = (event) => { event.preventDefault(); loadAbi(event.dataTransfer.files[0]); };
    addEventListener('dragover', over);
    addEventListener('drop', drop);
    return () => { removeEventListener('dragover', over); removeEventListener('drop', drop); };
  }, []);
  return html`<p class="soft small"><label>To decode your own contract, drop its ABI or build artefact here, or select it: <input type="file" accept=".json,.abi,.txt,.gz" onChange=${(event) => loadAbi(event.target.files[0])} /></label> <span role="status">${text}</span></p>`;
}
