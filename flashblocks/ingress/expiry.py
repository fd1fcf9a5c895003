"""Which queued transactions cannot run. Only that time counts toward a transaction's lifetime.

A transaction that waits behind higher tips, or for a chain that has stopped, can run. The ingress does not see every
transaction of a sender, so it compares each sender's queue with the chain and the pools several times per lifetime.
"""

from flashblocks.ingress.transaction_table import OutboxEntry
from flashblocks.ingress.validation import BlockParameters, max_cost_wei

CHECKS_PER_LIFETIME = 20
SYSTEM_GAS = 100_000
"""An upper estimate of the gas of the deposits that begin every block. Our pools accept a gas limit that needs it."""


def is_stuck(entry: OutboxEntry, first_gap: int, balance: int, block: BlockParameters) -> bool:
    """Return whether a transaction could not run even if all earlier ones of its sender had.

    `first_gap` is the sender's first nonce that no block, pool or entry has.
    """
    transaction = entry.transaction
    results = entry.pool_results.values()
    return (
        transaction.nonce > first_gap
        or transaction.max_fee_per_gas < block.base_fee
        or transaction.gas_limit > block.gas_limit - SYSTEM_GAS
        or max_cost_wei(transaction) > balance
        # Only the pools know the L1 fee and the minimum tip.
        or (bool(results) and all(result and result.is_underfunded for result in results))
    )
