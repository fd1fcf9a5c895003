// Entry point: opens the connection, keeps the cluster model, and renders the view for the current URL.

import { html, render, useEffect, useState } from './vendor/preact.js';
import { Explorer } from './explorer.js';
import { Connection } from './connection.js';
import { Live } from './live.js';
import { Replay } from './replay.js';
import { ClusterModel } from './model.js';
import { Endpoints } from './endpoints.js';
import { navigate, resolveSearch } from './routes.js';
import { count } from './format.js';

const REDRAW_INTERVAL_MS = 200;
const RETRY_MS = 1000;
const VIEWS = { Live: '/', Replay: '/replay' };

const view = (path) => (path.split('/')[1] === 'replay' ? Replay : path === '/' ? Live : Explorer);

function Search() {
  const [error, setError] = useState('');
  const search = (event) => {
    event.preventDefault();
    try {
      navigate(resolveSearch(event.target.elements.what.value));
      setError('');
    } catch (reason) { setError(reason.message); }
  };
  return html`<form role="search" onSubmit=${search}><input name="what" type="search" placeholder="block, transaction or address" aria-label="search the chain" spellcheck="false" autocomplete="off" />
    ${error && html`<small class="bad" role="alert">${error}</small>`}</form>`;
}

function App() {
  const [, draw] = useState(0);
  const [path, setPath] = useState(location.pathname);
  // `link` is 'connecting' until the first connection, then 'open' or 'lost'. `isStopped` is set while the server has no cluster.
  const [page] = useState(() => ({ model: null, link: 'connecting', clockOffset: Infinity }));

  useEffect(() => {
    const onEvent = (event) => {
      page.clockOffset = Math.min(page.clockOffset, Date.now() / 1000 - event.at); // browser and server clocks may differ
      if (!page.model?.isDisconnected) page.model?.add(event);
    };
    const onChange = async (open) => {
      if (open || page.link === 'open') page.link = open ? 'open' : 'lost';
      page.model?.disconnect();
      clearTimeout(page.retry);
      if (!open) return;
      const response = await page.connection.call('page_follow').catch(() => null);
      page.isStopped = !response && page.link === 'open';
      if (!response) { // the cluster is starting or has stopped, or the connection was lost again
        if (page.isStopped) page.retry = setTimeout(() => onChange(true), RETRY_MS);
        return;
      }
      const { cluster, events, buttons, drills, token, timeline } = response;
      Object.assign(page, { buttons, drills });
      page.connection.needsToken = token;
      page.model = events.reduce((model, event) => model.add(event), new ClusterModel(cluster));
      page.model.on_timeline(timeline);
    };
    page.connection = new Connection(onEvent, onChange, (cluster) => page.model && Object.assign(page.model, { cluster }), () => onChange(true));
    const timer = setInterval(() => document.hidden || draw((times) => times + 1), REDRAW_INTERVAL_MS);
    const onNavigate = () => setPath(location.pathname);
    const onClick = (event) => {
      const anchor = event.target.closest?.('a[href^="/"]');
      if (!anchor || event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      history.pushState(null, '', anchor.getAttribute('href'));
      scrollTo(0, 0);
      onNavigate();
    };
    addEventListener('popstate', onNavigate);
    addEventListener('click', onClick);
    return () => clearInterval(timer);
  }, []);

  const { model } = page;
  const now = Date.now() / 1000 - (Number.isFinite(page.clockOffset) ? page.clockOffset : 0);
  return html`
    <header><a class="brand" href="/"><img src="/icon.svg" alt="" width="22" height="22" />flashblocks</a>
      ${model && html`<span class="soft">chain ${model.cluster.chain_id}${model.cluster.forked && html`<${Forked} of=${model.cluster.forked} chain=${model.cluster.chain_id} />`}</span>`}
      ${model && html`<${Endpoints} cluster=${model.cluster} />`}
      ${model && html`<${Search} />`}
      <nav>${Object.entries(VIEWS).map(([text, where]) => html`<a href=${where} aria-current=${path === where ? 'page' : undefined}>${text}</a>`)}</nav>
      ${page.link === 'connecting' && html`<span class="badge" role="status">connecting …</span>`}
      ${page.link === 'lost' && html`<span class="badge fail" role="status">disconnected: is the cluster still running?</span>`}
      ${page.link === 'open' && page.isStopped && html`<span class="badge fail" role="status">the cluster is not running</span>`}
    </header>
    <main>${model ? html`<${view(path)} key=${view(path) === Replay || model.cluster.genesis_hash} ...${{ model, now, page, path }} />` : html`<p class="soft">Connecting …</p>`}</main>`;
}

/** The block at which this chain was forked from a live chain. */
function Forked({ of, chain }) {
  return html`, forked ${of.chainId === chain ? '' : `from chain ${of.chainId} `}at <a href=${`/block/${of.number}`}>block ${count(of.number)}</a>`;
}

render(html`<${App} />`, document.body);
