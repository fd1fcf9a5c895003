"""Network links between components: servers, clients, streams and access control, grouped by protocol.

`http` holds the transport, `jsonrpc` builds on it, and `websocket` holds the long-lived streams. Protocol-neutral
modules are at the top.
"""
