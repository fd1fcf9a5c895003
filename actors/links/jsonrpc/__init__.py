"""The jsonrpc links."""
