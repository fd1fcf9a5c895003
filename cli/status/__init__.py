"""``flashblocks status``: a cluster's snapshot, and what it says about the cluster."""
