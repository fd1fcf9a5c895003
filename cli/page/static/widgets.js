// Small components shared by the explorer's views.

import { html, useState } from './vendor/preact.js';
import { copyText } from './clipboard.js';
import { NAMES, call, checksummed } from './decode.js';

export const short = (value) => (value.length > 20 ? `${value.slice(0, 10)}…${value.slice(-6)}` : value);

export function Hash({ value, whole, plain }) {
  const text = whole ? value : short(value);
  return plain ? html`<code title=${value}>${text}</code>` : html`<code title=${value} class=${whole ? 'long' : ''}>${text}</code>`;
}

export function Name({ address, self }) {
  const formatted = checksummed(address);
  const name = NAMES[address.toLowerCase()] ?? short(formatted);
  return address.toLowerCase() === self?.toLowerCase() ? html`<span title=${formatted}>${name}</span>` : html`<a href=${`/address/${formatted}`} title=${formatted}>${name}</a>`;
}

export function Properties({ of }) {
  return html`<dl class="table">${Object.entries(of).filter(([, value]) => value).map(([name, value]) => html`<dt key=${name}>${name}</dt><dd>${value}</dd>`)}</dl>`;
}

export function Value({ value }) {
  if (typeof value === 'string' && /^0x[0-9a-fA-F]{40}$/.test(value)) return html`<${Name} address=${value} />`;
  return html`<code class="long">${typeof value === 'bigint' ? value.toLocaleString('en') : JSON.stringify(value, (_, each) => (typeof each === 'bigint' ? `${each}` : each))}</code>`;
}

export function Decoded({ input, short: isShort, known = call(input) }) {
  if (!input || input === '0x') return isShort ? 'ETH transfer' : null;
  if (!known) return isShort ? html`<code>${input.slice(0, 10)}</code>` : html`<code class="long">${input}</code>`;
  if (isShort) return known.name;
  return html`<strong>${known.name}</strong>${known.values.length > 0 && html`<${Properties} of=${Object.fromEntries(known.values.map(([name, value]) => [name, html`<${Value} value=${value} />`]))} />`}`;
}

/** Buttons that copy the view's RPC request as a curl, cast or viem snippet. */
export function Copy({ url, method, params, cast, viem }) {
  const [shown, setShown] = useState('');
  if (!url) return null;
  const body = JSON.stringify({ jsonrpc: '2.0', id: 1, method, params });
  const texts = {
    curl: `curl -s ${url} -H 'content-type: application/json' -d '${body}'`,
    cast: `${cast} --rpc-url ${url}`,
    viem: `import { createPublicClient, http } from 'viem'\nconst client = createPublicClient({ transport: http('${url}') })\nconsole.log(${viem})`,
  };
  const copy = (name) => { setShown(name); copyText(texts[name]); };
  return html`<div class="copy"><span class="soft small">copy as</span> ${Object.keys(texts).map((name) => html`<button key=${name} class="quiet" aria-pressed=${shown === name} onClick=${() => copy(name)}>${name}</button>`)}
    ${shown && html`<pre>${texts[shown]}</pre>`}</div>`;
}
