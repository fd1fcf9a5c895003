// Keeps a view's data current, also across failures of the rpc-node or of the connection.

import { html, useEffect, useRef, useState } from './vendor/preact.js';

const POLL_INTERVAL_MS = 700;
const RETRY_INTERVAL_MS = 1000;

/**
 * Return [value, error] of `load(previousValue)`. Reload when `dependencies` change, after an error, and while
 * `shouldPoll(value)` is true. The value is null until a load has succeeded, and an error keeps the last one.
 */
export function usePromise(load, dependencies, shouldPoll = () => false) {
  const value = useRef(null);
  const [state, setState] = useState([null, '']);
  useEffect(() => {
    let cancelled = false;
    const refresh = async () => {
      if (cancelled) return;
      try {
        const loaded = await load(value.current);
        if (cancelled) return;
        value.current = loaded;
        setState([loaded, '']);
        if (shouldPoll(loaded)) setTimeout(refresh, POLL_INTERVAL_MS);
      } catch (reason) {
        if (cancelled) return;
        setState([value.current, reason.message]);
        setTimeout(refresh, RETRY_INTERVAL_MS);
      }
    };
    refresh();
    return () => { cancelled = true; };
  }, dependencies);
  return state;
}

/** Why a view has no data, or why its data may be old. */
export function LoadStatus({ value, error }) {
  if (error) return html`<p class="bad" role="alert">Cannot ${value ? 'update' : 'load'} this view: ${error}. Trying again …</p>`;
  return !value && html`<p class="soft" role="status">Waiting for the rpc-node …</p>`;
}
