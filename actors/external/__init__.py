"""Programs that are not ours in the seats of a cluster: an operator's own op-node, an op-geth."""
