"""Multi-host clusters: deploying to an existing Ray cluster, reconciling it with its spec, replacing hosts."""
