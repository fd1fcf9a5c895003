"""Validation of raw transactions before they are forwarded, with the error messages that wallets know from geth.

The ingress validates once, so that the sender gets a readable error immediately and invalid transactions never reach
the ten pools. The stateless checks (size, type, chain id, gas) are shared with the transaction pool. The account checks
use the cached sender state and are skipped if there is none, because the pools validate again.
"""

import msgspec

from flashblocks.execution.block.open_block import NO_L1_PARAMETERS
from flashblocks.execution.chain_spec import ISTHMUS
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import decode_for_pool, validate_nonce_and_funds, validate_stateless
from flashblocks.execution.primitives.transaction import Transaction, set_trusted_sender

NONCES_AHEAD_MAX = 1_024  # the number of transactions that a pool holds per sender


class BlockParameters(msgspec.Struct, frozen=True):
    """Parameters of the next block that apply to every transaction: chain id, gas limit, base fee (wei per gas)."""

    chain_id: int
    gas_limit: int
    base_fee: int


class AccountState(msgspec.Struct, frozen=True):
    """A sender's next nonce and balance in wei, including the effects of the open block's flashblocks."""

    nonce: int
    balance: int


def decode_with_sender(raw: bytes, sender: bytes = b"") -> Transaction:
    """Decode a raw transaction and recover its sender.

    Args:
        raw: The signed transaction.
        sender: The sender's address as reported by a trusted peer, which skips the recovery; empty to recover it.

    Raises:
        InvalidTransaction: If the encoding or the signature is invalid.
    """
    transaction = decode_for_pool(raw)
    if sender:
        set_trusted_sender(transaction, sender)
    _ = transaction.sender
    return transaction


def validate_transaction(
    transaction: Transaction, parameters: BlockParameters, account: AccountState | None, queued_cost: int = 0
) -> None:
    """Check that the transaction can be included in a block.

    Args:
        transaction: The decoded transaction.
        parameters: Chain id, gas limit and base fee of the next block.
        account: The sender's state, or None to skip the nonce and balance checks.
        queued_cost: Maximum cost in wei of the sender's other queued transactions, without one that this replaces.

    Raises:
        InvalidTransaction: If a check fails.
    """
    validate_stateless(transaction, parameters.chain_id, ISTHMUS, parameters.gas_limit, NO_L1_PARAMETERS)
    sender = f"0x{transaction.sender.hex()}"
    if transaction.max_fee_per_gas < parameters.base_fee:
        raise InvalidTransaction(
            f"max fee per gas less than block base fee: address {sender}, "
            f"maxFeePerGas: {transaction.max_fee_per_gas}, baseFee: {parameters.base_fee}"
        )
    if account is None:
        return
    if transaction.nonce >= account.nonce + NONCES_AHEAD_MAX:
        raise InvalidTransaction(
            f"nonce too high: address {sender}, tx: {transaction.nonce} state: {account.nonce}, "
            f"at most {NONCES_AHEAD_MAX} ahead"
        )
    validate_nonce_and_funds(transaction, account.nonce, account.balance, max_cost_wei(transaction), queued_cost)


def max_cost_wei(transaction: Transaction) -> int:
    """Return the transaction's maximum cost in wei, without the L1 data and operator fees that the pools add."""
    return transaction.gas_limit * transaction.max_fee_per_gas + transaction.value
