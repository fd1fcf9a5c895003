"""What only a development chain's rpc-node has: sealing on demand, the clock, snapshots and state edits.

A change to the chain is a transaction, so Raft replicates it like any other.
"""
