"""Raft log replication: elections, journal and transport. `flashblocks.replicated_state` interprets the log."""
