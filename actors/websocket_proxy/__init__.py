"""I/O layer of the websocket-proxy. Ordering, limits and filters are in `flashblocks.websocket_proxy`."""
