"""Wire formats and their codecs: Engine API, flashblocks, internal frames, JSON-RPC and JWT."""
