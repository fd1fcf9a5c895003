"""Transaction execution, block building and import, payload conversion, and the genesis block."""
