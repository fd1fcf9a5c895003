"""The fallback EL process. Its core logic is in `flashblocks/execution` and `flashblocks/builder`."""
