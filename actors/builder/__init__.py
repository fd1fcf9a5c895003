"""The builder process. Its scheduling and transaction selection logic is in `flashblocks/builder`."""
