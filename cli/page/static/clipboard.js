// Copies text. Browsers offer `navigator.clipboard` only on secure origins, which a page under `--host` is not.

import { html, useState } from './vendor/preact.js';

/** Put `text` on the clipboard, and return whether the browser did. Call this while handling a click. */
export async function copyText(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true, () => false);
  const fill = (event) => { event.preventDefault(); event.clipboardData.setData('text/plain', text); };
  document.addEventListener('copy', fill);
  const isCopied = document.execCommand('copy');
  document.removeEventListener('copy', fill);
  return isCopied;
}

/** A button that copies `text`, or shows it if the browser refuses. */
export function CopyButton({ text, name }) {
  const [outcome, setOutcome] = useState('');
  const copy = async () => setOutcome(await copyText(text) ? 'copied' : 'refused');
  return html`<button class="link" onClick=${copy} onBlur=${() => outcome === 'copied' && setOutcome('')}>${outcome === 'copied' ? '✓ copied' : `copy ${name}`}</button>
    ${outcome === 'refused' && html`<span role="alert">The browser refused to copy <code class="long">${text}</code></span>`}`;
}
