// Transaction view: status and position, trace, internal calls and logs.

import { html, useEffect } from './vendor/preact.js';
import { error as decodeError, ether, gwei, log } from './decode.js';
import { LoadStatus, usePromise } from './polling.js';
import { navigate } from './routes.js';
import { Copy, Decoded, Properties, Hash, Name } from './widgets.js';
import { count } from './format.js';

const TRACE_WAIT_S_MAX = 6; // spans are exported with a delay of a second or two

/**
 * Return { stage, transaction, receipt }. A transaction that has disappeared since `before` is kept, with the reason.
 * The stage comes from the block hash, which is zero until the seal: a read of `latest` would wait for that seal.
 */
async function loadTransaction(connection, hash, before) {
  const transaction = await connection.call('eth_getTransactionByHash', hash);
  if (!transaction) {
    if (before?.transaction) return { stage: 'gone', transaction: before.transaction, reason: await explainLoss(connection, before.transaction) };
    return { stage: 'unknown', isBlock: before?.isBlock ?? Boolean(await connection.call('eth_getBlockByHash', hash, false)) };
  }
  if (before?.stage === 'sealed' && before.receipt.blockHash === transaction.blockHash) return before;
  const receipt = transaction.blockNumber && await connection.call('eth_getTransactionReceipt', hash);
  if (!receipt) return { stage: 'waiting', transaction };
  return { stage: BigInt(receipt.blockHash ?? 0) ? 'sealed' : 'preconfirmed', transaction, receipt };
}

async function explainLoss(connection, { from, nonce, blockNumber }) {
  if (blockNumber) return `It was in block ${count(+blockNumber)}. Either the chain was rewound, or the rpc-node is catching up.`;
  const isNonceUsed = +(await connection.call('eth_getTransactionCount', from, 'latest')) > +nonce;
  return isNonceUsed ? `It was replaced: another transaction has used the sender's nonce ${count(+nonce)}.` : 'It was dropped or replaced while it waited.';
}

function Badge({ stage, receipt }) {
  const [style, text] = stage === 'gone' ? ['fail', '✕ no longer known'] : !receipt ? ['', '… waiting'] : +receipt.status ? ['pass', `✓ ${stage}`] : ['fail', `✕ reverted, ${stage}`];
  return html`<span class=${`badge ${style}`}>${text}</span>`;
}

export function Transaction({ page: { connection }, model, id: hash, mayChange }) {
  const [found, error] = usePromise((before) => loadTransaction(connection, hash, before), [hash], ({ receipt }) => mayChange(receipt?.blockNumber));
  const { stage, transaction, receipt, reason, isBlock } = found ?? {};
  useEffect(() => { if (isBlock) navigate(`/block/${hash}`, { replace: true }); }, [isBlock]);
  const traceDeadline = Date.now() + 1000 * TRACE_WAIT_S_MAX; // the hook keeps the one from the last change of stage
  const [trace] = usePromise(() => connection.call('page_trace', hash), [stage], (value) => !value?.complete && Date.now() < traceDeadline);
  const [calls] = usePromise(() => receipt && connection.call('debug_traceTransaction', hash, { tracer: 'callTracer' }).catch(unlessTemporary), [receipt?.blockHash]);
  const status = html`<${LoadStatus} value=${found} error=${error} />`;
  if (!transaction) {
    return html`<section class="card"><h2>Transaction</h2><p><${Hash} value=${hash} whole /></p>${status}
      ${found && !error && !isBlock && html`<p class="soft">The rpc-node knows no such transaction. It may not have been sent yet, or have been dropped, replaced or rewound.</p>`}</section>`;
  }
  const index = trace?.spans[0]?.attributes['flashblock.index'];
  return html`<section class="card">
    <div class="row"><h2>Transaction <${Badge} stage=${stage} receipt=${receipt} /></h2></div>
    ${status}${reason && html`<p class="reason">${reason}</p>`}
    <${Properties} of=${{
      hash: html`<${Hash} value=${hash} whole />`,
      position: receipt && html`<a href=${`/block/${+receipt.blockNumber}`}>block ${count(+receipt.blockNumber)}</a>${index === undefined ? '' : `, flashblock ${index}`}, transaction index ${+receipt.transactionIndex}`,
      from: html`<${Name} address=${transaction.from} />`,
      to: transaction.to ? html`<${Name} address=${transaction.to} />` : receipt?.contractAddress && html`a new contract, <${Name} address=${receipt.contractAddress} />`,
      value: +transaction.value ? ether(transaction.value) : null,
      gas: receipt && `${count(+receipt.gasUsed)} used of ${count(+transaction.gas)}${+receipt.effectiveGasPrice ? `, at ${gwei(receipt.effectiveGasPrice)}` : ''}`,
      nonce: count(+transaction.nonce),
      input: transaction.input !== '0x' && html`<${Decoded} input=${transaction.input} />`,
    }} />
    <${Copy} url=${model.cluster.rpc.http} method="eth_getTransactionReceipt" params=${[hash]} cast=${`cast receipt ${hash}`} viem=${`await client.getTransactionReceipt({ hash: '${hash}' })`} />
    ${trace && html`<${Waterfall} trace=${trace} />`}
    ${calls?.calls?.length > 0 && html`<h3>Internal calls</h3><ul class="calls"><${Call} of=${calls} /></ul>`}
    ${receipt?.logs.length > 0 && html`<h3>Logs</h3>${receipt.logs.map((each) => html`<div key=${each.logIndex} class="log"><${Name} address=${each.address} /> <${Log} of=${each} /></div>`)}`}
  </section>`;
}

/** Go without the internal calls if the rpc-node refuses to trace them, but try again if it did not respond. */
function unlessTemporary(reason) {
  if (reason.data?.temporary) throw reason;
  return null;
}

function Log({ of }) {
  const known = log(of);
  return known ? html`<${Decoded} input="event" known=${known} />` : html`<code class="long">${of.topics.join(' ')} ${of.data}</code>`;
}

function Call({ of }) {
  const revert = of.error && decodeError(of.output);
  return html`<li><span class="soft">${of.type.toLowerCase()}</span> <${Name} address=${of.to ?? of.from} /> <${Decoded} input=${of.input} short />
    ${+of.value > 0 && ` ${ether(of.value)}`} <span class="soft small">${count(+of.gasUsed)} gas</span>
    ${of.error && html` <span class="bad">${of.error}${revert ? `: ${revert.name} ${revert.values.map(([, value]) => value).join(' ')}` : ''}</span>`}
    ${of.calls?.length > 0 && html`<ul>${of.calls.map((each, index) => html`<${Call} key=${index} of=${each} />`)}</ul>`}</li>`;
}

/** The transaction's spans as a waterfall chart, from submission to receipt. */
function Waterfall({ trace }) {
  const totalMs = trace.duration_ms || 1;
  return html`<h3>Trace: ${totalMs.toFixed(0)} ms from submission to receipt
    ${trace.jaeger && html` · <a href=${trace.jaeger} target="_blank" rel="noreferrer">open in Jaeger</a>`}</h3><div class="waterfall">
    ${trace.spans.map((span) => {
      const left = Math.min(99, (100 * span.start_ms) / totalMs);
      return html`<div key=${span.span_id} class=${span.parent_id ? '' : 'root'}>
        <span>${span.parent_id ? span.name.replace('transaction ', '') : 'total'}<small>${span.service} ${span.instance}</small></span>
        <span class="track"><i class=${span.error ? 'error' : ''} style=${`left:${left}%;width:${Math.max(0.4, Math.min(100 - left, (100 * span.duration_ms) / totalMs))}%`}></i></span>
        <span class="number">${span.duration_ms.toFixed(1)} ms</span></div>`;
    })}</div>`;
}
