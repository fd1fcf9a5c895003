// The header's RPC URL, and its menu with the other URLs and the funded accounts.

import { html } from './vendor/preact.js';
import { CopyButton } from './clipboard.js';
import { Properties } from './widgets.js';

export function Endpoints({ cluster: { rpc, stream, accounts, keys } }) {
  const close = (event) => { if (event.target.closest('a')) event.currentTarget.open = false; };
  return html`${rpc && html`<span class="rpc"><span class="soft">RPC</span> <code>${rpc.http}</code></span>`}
    <details class="endpoints" onClick=${close}><summary>accounts and URLs</summary><div class="card"><${Properties} of=${{
      WebSocket: rpc && html`<code>${rpc.ws}</code>`,
      stream: stream.map((url) => html`<div key=${url}><code>${url}</code></div>`),
      accounts: accounts.map((address) => html`<div key=${address} class="account"><a href=${`/address/${address}`}><code class="long">${address}</code></a>
        <${CopyButton} text=${address} name="address" />${keys[address] && html`<${CopyButton} text=${keys[address]} name="key" />`}</div>`),
      keys: accounts.length > 0 && html`<span class="soft">${accounts.every((address) => keys[address])
        ? 'These keys are public: never send real funds to the accounts.' : 'Generated keys are not served. They are in the cluster’s endpoints.json.'}</span>`,
    }} /></div></details>`;
}
