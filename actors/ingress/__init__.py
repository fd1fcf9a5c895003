"""I/O layer of the ingress. The validation and forwarding logic is in `flashblocks.ingress`."""
