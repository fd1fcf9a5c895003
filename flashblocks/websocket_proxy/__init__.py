"""Sans-I/O logic of the websocket-proxy: merge upstream streams, keep a backlog, limit and filter subscribers."""
