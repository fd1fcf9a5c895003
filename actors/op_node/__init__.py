"""I/O layer of op-node. The sans-I/O core is in `flashblocks/op_node`."""
