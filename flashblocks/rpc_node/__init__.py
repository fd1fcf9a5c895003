"""Sans-I/O logic of the rpc-node: the `pending` block, its fallback to `latest`, and subscriptions."""
