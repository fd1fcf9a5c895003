"""Read-only Ethereum JSON-RPC logic: argument parsing, calls, proofs, tracers and response serialization."""
