"""The conductor's I/O layer. The leadership and publishing logic is in `flashblocks.conductor`."""
