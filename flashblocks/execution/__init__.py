"""Execution rules of an OP Stack chain: state, transactions, blocks and receipts, without I/O.

- `chain_spec`: the fork schedule.
- `block`: building and validating blocks, transactions with op-geth's checks and errors, fees, genesis and predeploys.
- `state`: tries and the undo journal.
- `evm`: the two engines.
- `rpc`: calls, estimates, proofs, tracers and serialization.
- `chain`: the block tree, following flashblocks, and storage.
- `pool`: the transaction pool.
"""
