"""External binaries, such as upstream op-node or op-geth, that run in place of a cluster's built-in components."""
