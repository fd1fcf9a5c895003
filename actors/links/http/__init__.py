"""HTTP transport for the JSON-RPC links: a minimal client and server in addition to aiohttp, and connection limits.

`client` and `server` are hand-written because nearly all calls in a cluster are small keep-alive POSTs, for which
aiohttp's overhead exceeds the work of the method. The server handles such a call in about a fifth of aiohttp's CPU time
(`benchmarks/rpc_port.py`), and the client in about half. Both cover only that case. Everything else, such as TLS, DNS
names, WebSocket upgrades and browser requests, goes through aiohttp.

`aiohttp_internals` is the only module that uses aiohttp's private names.
"""
