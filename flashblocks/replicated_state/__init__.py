"""The state that the conductors replicate: log commands and the state machine that validates them.

The `raft` package replicates the log.
"""
