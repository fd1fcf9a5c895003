"""I/O layer of rollup-boost. The sans-I/O core is in `flashblocks/rollup_boost`."""
