"""Forking a live chain, without I/O: the requests to its endpoints, the state cache and the fork's genesis.

`queries` decides what to ask which endpoint and when to retry, and keeps every answer. `pacing` holds the rate limit,
which a machine's processes share through a file in the fork cache.

`up --fork` creates a genesis from a live block. It has that block's header, fees and L1 attributes, and the few
accounts that every block touches. All other state is fetched when a transaction first needs it:

1. The builder executes the transaction, finds that it reads state which the chain lacks, and skips it for now.
2. In the background, the builder dry-runs the transaction and fetches everything that it touches.
3. The builder puts the fetched values into a deposit transaction, and includes that deposit just before the
   transaction.

Every client thus executes the block with the same values, and without network access. State roots cover only the
imported state. Dry runs also cover the next blocks, for slots that depend on a block's number or time. An impersonated
transaction is itself a deposit and cannot wait, so the rpc-node imports its state first.

Fetching during execution would be simpler. But flashblocks would wait for the network, and clients would diverge when
one request failed.
"""
