"""I/O layer of the rpc-node. The logic for `pending` and subscriptions is in `flashblocks.rpc_node`."""
