// The page's JSON-RPC connection to its server over WebSocket, with automatic reconnection.

import { oneTimeHeader } from './token.js';

const WRONG_RECIPIENT = 428;
const RECIPIENT_HEADER = 'Flashblocks-Recipient';
const ATTEMPTS_MAX = 2;
const RETRY_MS = 500;
const PING_AFTER_MS = 2000;
const RESPONSE_MS_FIRST = 5000;
const RESPONSE_MS_MAX = 40000;

export class Connection {
  constructor(onEvent, onChange, onCluster, onStopped) {
    this.onEvent = onEvent;
    this.onChange = onChange; // called with true on connect and false on disconnect
    this.onCluster = onCluster; // called with the new summary when the cluster has been scaled
    this.onStopped = onStopped; // called when the cluster has stopped, but the page's server has not
    this.pending = new Map();
    this.id = 0;
    this.responseMs = RESPONSE_MS_FIRST;
    this.holdCalls();
    this.open();
  }

  /** Make calls wait for the next socket that opens, however many attempts that takes. */
  holdCalls() {
    if (!this.resolveReady) this.ready = new Promise((resolve) => { this.resolveReady = resolve; });
  }

  open() {
    const socket = new WebSocket(`${location.protocol === 'https:' ? 'wss' : 'ws'}://${location.host}/ws`);
    socket.onopen = () => { this.resolveReady(socket); this.resolveReady = null; this.onChange(true); };
    socket.onmessage = (message) => { this.watch(socket); this.receive(JSON.parse(message.data)); };
    socket.onclose = () => this.reconnect();
    this.watch(socket);
  }

  /** Drop the socket unless a message arrives in time. A browser cannot send a ping, so a call takes its place. */
  watch(socket) {
    clearTimeout(this.timer);
    this.timer = setTimeout(() => {
      if (socket.readyState === WebSocket.OPEN) this.call('flashblocks_status').catch(() => {});
      this.timer = setTimeout(() => {
        this.responseMs = Math.min(2 * this.responseMs, RESPONSE_MS_MAX); // a large response on a slow link looks like silence
        socket.onclose = null; // that event would wait for the server
        socket.close();
        this.reconnect();
      }, this.responseMs);
    }, PING_AFTER_MS);
  }

  reconnect() {
    clearTimeout(this.timer);
    for (const { reject } of this.pending.values()) reject(new Error('the connection to the page’s server was lost'));
    this.pending.clear();
    this.holdCalls();
    this.onChange(false);
    setTimeout(() => this.open(), RETRY_MS);
  }

  receive(message) {
    if (message.method === 'page_event') return this.onEvent(message.params);
    if (message.method === 'page_cluster') return this.onCluster(message.params);
    if (message.method === 'page_stopped') return this.onStopped();
    this.responseMs = RESPONSE_MS_FIRST;
    const caller = this.pending.get(message.id);
    this.pending.delete(message.id);
    if (message.error) caller?.reject(Object.assign(new Error(message.error.message), { data: message.error.data }));
    else caller?.resolve(message.result);
  }

  /** Call a state-changing method. Uses HTTP because it needs a JWT off loopback, and browser WebSockets cannot send one. */
  async command(method, ...params) {
    if (this.needsToken) {
      this.secret ||= prompt('Remote access requires the cluster’s JWT secret (the content of its jwt.hex):') ?? '';
      if (!this.secret) throw new Error('nothing was done, because no secret was entered');
    }
    // A refusal would tell the server's name too, but the browser logs it as an error.
    const recipient = this.needsToken ? (await fetch('/livez', { cache: 'no-store' })).headers.get(RECIPIENT_HEADER) : '';
    const response = await this.post(JSON.stringify({ jsonrpc: '2.0', id: 1, method, params }), recipient);
    if (!response.ok) throw new Error(await response.text());
    const { result, error } = await response.json();
    if (error) {
      this.secret = '';
      throw new Error(error.message);
    }
    return result;
  }

  /** Send a request. A token must name the server, which tells its new name if it has just changed. */
  async post(body, recipient, attempts = ATTEMPTS_MAX) {
    const headers = { 'Content-Type': 'application/json' };
    if (this.needsToken) headers.Authorization = oneTimeHeader(this.secret.trim(), recipient, body);
    const response = await fetch('/', { method: 'POST', headers, body });
    if (response.status !== WRONG_RECIPIENT) return response;
    const name = await response.text();
    if (name === recipient || attempts === 1) throw new Error('the page’s server refused the one-time token');
    return this.post(body, name, attempts - 1);
  }

  async call(method, ...params) {
    const socket = await this.ready;
    const id = ++this.id;
    const response = new Promise((resolve, reject) => this.pending.set(id, { resolve, reject }));
    socket.send(JSON.stringify({ jsonrpc: '2.0', id, method, params }));
    return response;
  }
}
