"""``flashblocks trace``: where spans are read, and how they are shown."""
