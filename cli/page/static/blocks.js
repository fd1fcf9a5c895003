// The open block as its flashblocks arrive, and the recent blocks, coloured by the group that built them.

import { html } from './vendor/preact.js';
import { usePromise } from './polling.js';
import { count, gas, hex, ms } from './format.js';

export function cellsPerBlock(cluster) {
  return Math.round((1000 * cluster.block_time_s) / cluster.flashblock_time_ms) + 1;
}

const BLOCKS_PER_ROW = 10; // single-flashblock blocks are shown in rows of this many
const RECENT_ROWS = 9;
const DEPOSIT_TYPE = '0x7e';
const isSingleFlashblock = (block) => Boolean(block?.cells[0]?.whole);

export const sizeOf = (model, block) => (isSingleFlashblock(block) ? 1 : cellsPerBlock(model.cluster));

/** Return a row of single-flashblock blocks from number `first`, shaped like one block with a cell for each. */
function blockRow(model, first) {
  const blocks = Array.from({ length: BLOCKS_PER_ROW }, (_, place) => model.blocks.get(first + place));
  return { number: first, cells: blocks.map((block) => block?.cells[0]) };
}

export const colour = (model, group) => `g${Math.max(0, Object.keys(model.cluster.groups).indexOf(group)) % 5}`;

/** Return which group built each range of a block's flashblocks: [{ group, epoch, from, to }]. */
export function producerRuns(model, block) {
  const runs = [];
  block.cells.forEach((cell, index) => {
    if (!cell) return;
    const last = runs.at(-1);
    if (last && last.epoch === cell.epoch) last.to = index;
    else runs.push({ epoch: cell.epoch, group: model.groupOf.get(cell.epoch) ?? '…', from: index, to: index });
  });
  return runs;
}

export function OpenBlock({ model, now, children }) {
  const block = model.last && model.blocks.get(model.last.number);
  if (!block) return html`<section class="open card"><h2>Waiting for a flashblock …</h2>${children}</section>`;
  if (isSingleFlashblock(block)) return html`<${NewestBlocks} ...${{ model, now, block }}>${children}<//>`;
  const size = Math.max(cellsPerBlock(model.cluster), block.cells.length);
  const runs = producerRuns(model, block);
  const idleS = now - model.last.at;
  const used = model.last.gas_used;
  const budget = (block.gasLimit * Math.min(size - 1, model.last.index)) / (size - 1);
  const share = (value) => `${(100 * value) / block.gasLimit}%`;
  return html`<section class="open card" aria-label="The open block">
    <div class="row">
      <h2>Block <a href=${`/block/${block.number}`}>${count(block.number)}</a></h2>
      <span class="soft">${idleS > 1 ? html`<strong class="bad">no flashblock for ${ms(idleS)}</strong>` : 'open, a flashblock every ' + model.cluster.flashblock_time_ms + ' ms'}</span>
    </div>
    <ol class="cells" style=${`--size:${size}`}>
      ${Array.from({ length: size }, (_, index) => html`<${Cell} key=${`${block.number}/${index}`} index=${index} cell=${block.cells[index]} model=${model} />`)}
    </ol>
    <${Runs} ...${{ model, runs }} />
    ${block.gasLimit > 0 && html`<div class="gas" title="gas used, and the gas budget of the flashblocks so far">
      <i class="budget" style=${`width:${share(budget)}`}></i><i class="used" style=${`width:${share(used)}`}></i>
    </div>
    <p class="soft small">${gas(used)} gas used${budget ? ` of ${gas(budget)} available so far` : ' by the deposits'}, block gas limit ${gas(block.gasLimit)}</p>`}
    ${children}
  </section>`;
}

function NewestBlocks({ model, now, block, children }) {
  const row = blockRow(model, block.number - (block.number % BLOCKS_PER_ROW));
  const idleS = now - model.last.at;
  const used = model.last.gas_used;
  return html`<section class="open card" aria-label="The newest blocks">
    <div class="row">
      <h2>Block <a href=${`/block/${block.number}`}>${count(block.number)}</a></h2>
      <span class="soft">${idleS > 1 ? html`<strong class="bad">no block for ${ms(idleS)}</strong>` : 'sealed immediately, five blocks per second'}</span>
    </div>
    <ol class="cells" style=${`--size:${BLOCKS_PER_ROW}`}>
      ${row.cells.map((cell, place) => html`<${BlockCell} key=${row.number + place} number=${row.number + place} cell=${cell} model=${model} />`)}
    </ol>
    <${Runs} model=${model} runs=${producerRuns(model, row)} />
    ${block.gasLimit > 0 && html`<div class="gas" title="gas used in this block"><i class="used" style=${`width:${(100 * used) / block.gasLimit}%`}></i></div>
    <p class="soft small">${gas(used)} gas used of ${gas(block.gasLimit)}</p>`}
    ${children}
  </section>`;
}

function BlockCell({ number, cell, model }) {
  const name = `…${String(number % 1000).padStart(3, '0')}`;
  if (!cell) return html`<li class="cell"><b>${name}</b></li>`;
  const group = model.groupOf.get(cell.epoch);
  return html`<li class=${`cell full ${colour(model, group)}`} title=${`block ${count(number)} by ${group}`}>
    <b><a href=${`/block/${number}`}>${name}</a></b>
    <span>${count(cell.transactions)} tx</span>
    <small>${cell.since === null ? '' : `+${Math.round(cell.since * 1000)} ms`}</small>
  </li>`;
}

const Runs = ({ model, runs }) => html`<p class="small runs">built by ${runs.map((run, place) => html`${place > 0 && ', then'}
  <span key=${run.epoch} class=${`badge ${colour(model, run.group)}`}>${run.group}, epoch ${run.epoch}</span>`)}</p>`;

function Cell({ index, cell, model }) {
  if (!cell) return html`<li class="cell"><b>${index}</b></li>`;
  const group = model.groupOf.get(cell.epoch);
  return html`<li class=${`cell full ${colour(model, group)}`} title=${`flashblock ${index} by ${group}`}>
    <b>${index}</b>
    <span>${index ? `${count(cell.transactions)} tx` : 'new'}</span>
    <small>${cell.since === null ? '' : `+${Math.round(cell.since * 1000)} ms`}</small>
  </li>`;
}

/** A block as one line with a cell per flashblock. The first cell that a group built shows its number. */
export function Strip({ model, block, size }) {
  const runs = producerRuns(model, block);
  const text = runs.map((run) => `${run.group} from flashblock ${run.from}`).join(', ');
  return html`<span class="strip" role="img" aria-label=${text} title=${text}>
    ${Array.from({ length: size }, (_, index) => {
      const run = runs.find((each) => each.from <= index && index <= each.to);
      const mark = run && run.from === index ? run.group.replace(/^\D*/, '') : '';
      return html`<i class=${run ? colour(model, run.group) : ''}>${mark}</i>`;
    })}</span>`;
}

/** Return the ranges of block numbers before the open block or row, newest first: [{ first, size }]. */
function recentRanges(model) {
  if (!model.last) return [];
  const { number } = model.last;
  const size = isSingleFlashblock(model.blocks.get(number)) ? BLOCKS_PER_ROW : 1;
  return Array.from({ length: RECENT_ROWS }, (_, back) => ({ first: number - (number % size) - size * (back + 1), size }));
}

const numbersOf = ({ first, size }) => Array.from({ length: size }, (_, place) => first + place);

/** Fetch the recent blocks of this chain that the stream has not shown from their start. */
function fetchEarlierBlocks(model, connection) {
  const missing = recentRanges(model).flatMap(numbersOf)
    .filter((number) => number > (model.cluster.forked?.number ?? 0) && !model.blocks.get(number)?.cells[0] && !model.earlierBlocks.has(number));
  return Promise.allSettled(missing.map(async (number) => {
    const block = await connection.call('eth_getBlockByNumber', hex(number), true);
    if (block) model.earlierBlocks.set(number, block.transactions.filter((each) => each.type !== DEPOSIT_TYPE).length);
  }));
}

/** Return the number of user transactions in a block, or undefined if the block is unknown. */
const transactionsIn = (model, number) => model.earlierBlocks.get(number) ?? model.blocks.get(number)?.cells.reduce((sum, cell) => sum + (cell?.transactions ?? 0), 0);

export function LastBlocks({ model, connection }) {
  // One round of calls at a time: more would pile up at a hung rpc-node, and delay the explorer's.
  usePromise(() => connection && model.cluster.rpc && fetchEarlierBlocks(model, connection), [connection && model.cluster], Boolean);
  return html`<section class="past card" aria-label="The last blocks"><h2>Recent blocks</h2>
    <table><thead class="visually-hidden"><tr><th>block</th><th>built by</th><th>transactions</th></tr></thead><tbody>
    ${recentRanges(model).map((range) => {
      const known = numbersOf(range).filter((number) => transactionsIn(model, number) !== undefined);
      const block = range.size > 1 ? blockRow(model, range.first) : model.blocks.get(range.first);
      return known.length > 0 && html`<tr key=${range.first}>
        <td><a href=${`/block/${known[0]}`}>${count(known[0])}${range.size > 1 && ' …'}</a></td>
        <td>${block?.cells.some(Boolean) ? html`<${Strip} model=${model} block=${block} size=${range.size > 1 ? range.size : sizeOf(model, block)} />` : html`<span class="soft small">sealed</span>`}</td>
        <td class="number">${count(known.reduce((sum, number) => sum + transactionsIn(model, number), 0))} tx</td>
      </tr>`;
    })}</tbody></table>
  </section>`;
}
