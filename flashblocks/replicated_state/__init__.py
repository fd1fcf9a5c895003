"""What the five groups agree on: the ledger's entries, and the rules by which one is refused. `raft` replicates it."""
