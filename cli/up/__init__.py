"""``flashblocks up``: its options, the progress of a start, and its summary."""
