// Finds an address's transactions by reading a range of blocks, because nodes have no index by address.

import { hex } from './format.js';

const BATCH_BLOCKS = 50;
const CONCURRENT_BLOCKS_MAX = 5; // more full blocks would exceed what the server buffers for one connection
const FOLLOWED_TRANSACTIONS_MAX = 1000; // with more, the range no longer grows with the chain

const descending = (first, last) => Array.from({ length: last - first + 1 }, (_, index) => last - index);

/** Read the blocks from `last` down to `first`, and stop at one that the node lacks. Keep the address's transactions. */
async function readBlocks(connection, address, first, last) {
  const involvesAddress = (each) => [each.from, each.to].some((other) => other?.toLowerCase() === address);
  const blocks = [];
  for (let top = last; top >= first; top -= CONCURRENT_BLOCKS_MAX) {
    const numbers = descending(Math.max(first, top - CONCURRENT_BLOCKS_MAX + 1), top);
    for (const block of await Promise.all(numbers.map((number) => connection.call('eth_getBlockByNumber', hex(number), true)))) {
      if (!block) return blocks;
      const found = block.transactions.filter(involvesAddress).reverse().map((each) => ({ ...each, at: +block.timestamp }));
      blocks.push({ hash: block.hash, parentHash: block.parentHash, found });
    }
  }
  return blocks;
}

const foundIn = (blocks) => blocks.flatMap((block) => block.found);

/** Return `scan` extended to the head, or null if it has to start again, as after a rewind. */
async function followChain(connection, address, scan, head) {
  const newest = scan.found.length < FOLLOWED_TRANSACTIONS_MAX ? head : Math.min(head, scan.newest);
  if (newest - scan.newest > BATCH_BLOCKS) return null;
  const blocks = await readBlocks(connection, address, scan.newest + 1, newest);
  const hash = blocks.at(-1)?.parentHash ?? (await connection.call('eth_getBlockByNumber', hex(scan.newest), false))?.hash;
  if (hash !== scan.hash) return null;
  return blocks.length ? { ...scan, newest, hash: blocks[0].hash, found: [...foundIn(blocks), ...scan.found] } : scan;
}

/**
 * Return the transactions `found` in the blocks from `oldest` to `newest`, all of which have been read.
 * `before` is the previous result. Each of the `batches` reaches further back, but the first not beyond `firstBlock`.
 */
export async function scanBlocks(connection, address, before, batches, firstBlock) {
  const head = +(await connection.call('eth_blockNumber'));
  const scan = before && await followChain(connection, address, before, head);
  if (scan?.batches === batches) return scan;
  const last = scan ? scan.oldest - 1 : head;
  const first = Math.max(scan ? 0 : firstBlock, last - BATCH_BLOCKS + 1);
  const blocks = await readBlocks(connection, address, first, last);
  if (!scan && !blocks.length) throw new Error(`the rpc-node lacks block ${head}`);
  const { newest, hash, found } = scan || { newest: head, hash: blocks[0].hash, found: [] };
  const oldest = last - blocks.length + 1;
  return { newest, hash, oldest, batches, lacksOlder: oldest > first, found: [...found, ...foundIn(blocks)] };
}
