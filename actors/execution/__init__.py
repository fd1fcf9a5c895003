"""The execution client shared by the builder and the fallback EL. Its core logic is in `flashblocks/execution`."""
