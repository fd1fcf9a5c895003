// Transaction view: status and position, trace, internal calls and logs.

import { html } from './vendor/preact.js';
import { error as decodeError, ether, gwei, log } from './decode.js';
import { Copy, Decoded, Properties, Hash, Name, usePromise } from './widgets.js';
import { count } from './format.js';

const TRACE_WAIT_S_MAX = 6; // spans are exported with a delay of a second or two

export function Transaction({ page: { connection }, model, id: hash }) {
  const [found, error] = usePromise(async () => {
    const [transaction, receipt, latest] = await Promise.all([
      connection.call('eth_getTransactionByHash', hash), connection.call('eth_getTransactionReceipt', hash), connection.call('eth_getBlockByNumber', 'latest', false)]);
    return { transaction, receipt, sealed: receipt && +receipt.blockNumber <= +latest.number };
  }, [hash], ({ sealed }) => !sealed);
  const since = usePromise(async () => Date.now(), [hash])[0];
  const [trace] = usePromise(() => connection.call('page_trace', hash).catch(() => null), [hash, found?.sealed], (value) => !value?.complete && Date.now() - (since ?? Date.now()) < 1000 * TRACE_WAIT_S_MAX);
  const [calls] = usePromise(() => (found?.receipt ? connection.call('debug_traceTransaction', hash, { tracer: 'callTracer' }).catch(() => null) : null), [hash, Boolean(found?.receipt)]);
  if (!found?.transaction) return html`<section class="card"><h2>Transaction</h2><p><${Hash} value=${hash} whole /></p><p class="soft">${error || 'not found (yet)'}</p></section>`;
  const { transaction, receipt, sealed } = found;
  const index = trace?.spans[0]?.attributes['flashblock.index'];
  const state = !receipt ? ['', '… pending'] : +receipt.status ? ['pass', sealed ? '✓ sealed' : '✓ preconfirmed'] : ['fail', '✕ reverted'];
  return html`<section class="card">
    <div class="row"><h2>Transaction <span class=${`badge ${state[0]}`}>${state[1]}</span></h2></div>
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
    <${Copy} url=${model.cluster.rpc?.http} method="eth_getTransactionReceipt" params=${[hash]} cast=${`cast receipt ${hash}`} viem=${`await client.getTransactionReceipt({ hash: '${hash}' })`} />
    ${trace && html`<${Waterfall} trace=${trace} />`}
    ${calls?.calls?.length > 0 && html`<h3>Internal calls</h3><ul class="calls"><${Call} of=${calls} /></ul>`}
    ${receipt?.logs.length > 0 && html`<h3>Logs</h3>${receipt.logs.map((each) => html`<div key=${each.logIndex} class="log"><${Name} address=${each.address} /> <${Log} of=${each} /></div>`)}`}
  </section>`;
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
