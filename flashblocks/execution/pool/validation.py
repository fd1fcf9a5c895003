"""Transaction pool validation, with the error messages of geth's core/txpool/validation.go and core/error.go."""

import msgspec

from flashblocks.execution.block.fees import (
    L1Parameters,
    da_footprint,
    l1_fee,
    next_base_fee,
    operator_fee,
    read_l1_parameters,
)
from flashblocks.execution.block.transact import check_gas_cap
from flashblocks.execution.chain_spec import ChainSpec, Rules
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import BLOB_TYPE, Transaction, decode_transaction
from flashblocks.execution.state.journal import Journal
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.wire.fork_origin import ForkOrigin
from flashblocks.wire.sizes import TRANSACTION_SIZE_BYTES_MAX

INITCODE_SIZE_BYTES_MAX = 49_152  # EIP-3860
DEVELOPMENT_CHAIN_IDS = frozenset({901, 1337, 31337})
"""This project's, geth's and anvil's development chains.

They accept transactions without replay protection, such as those that deploy CreateX at the same address on every
chain.
"""
WRONG_CHAIN_ID = "invalid sender: invalid chain id for signer"
UNPROTECTED = "only replay-protected (EIP-155) transactions allowed over RPC"
NONCE_END = (1 << 64) - 1  # EIP-2681
REPLACEMENT_BUMP_PERCENT = 10
DROPPED_PREFIX = "transaction dropped: "  # followed by the reason why the transaction can never be included
FORK_STATE_UNAVAILABLE = "the transaction's state could not be fetched from the forked chain: "
"""Starts the reason for a drop that is not the transaction's fault, so that it may be sent again."""


class PoolHead(msgspec.Struct, frozen=True):
    """The pool's view of the chain head: its post-state, and the rules and fees for the next block."""

    header: Header
    state: WorldState
    rules: Rules
    base_fee: int  # wei, of the next block
    l1: L1Parameters

    @staticmethod
    def from_header(spec: ChainSpec, header: Header, state: WorldState) -> PoolHead:
        """Build the view from the head block's header and post-state."""
        rules = spec.rules(header.timestamp)
        return PoolHead(header, state, rules, next_base_fee(spec, header), read_l1_parameters(Journal(state), rules))

    def cost(self, tx: Transaction) -> int:
        """Return the most that a transaction can cost its sender, in wei: gas, value, L1 data fee and operator fee.

        A large transaction is treated as incompressible; its compressed size is computed only on execution.
        """
        rollup = operator_fee(tx.gas_limit, self.l1, self.rules)
        if self.l1.base_fee or self.l1.blob_base_fee:
            rollup += l1_fee(tx.fee_size_max, self.l1)
        return tx.gas_limit * tx.max_fee_per_gas + tx.value + rollup


def validate_size(raw: bytes, size_bytes_max: int) -> None:
    """Raise InvalidTransaction if the raw transaction is too large. Call this before any other processing."""
    if len(raw) > size_bytes_max:
        raise InvalidTransaction(f"oversized data: transaction size {len(raw)}, limit {size_bytes_max}")


def decode_for_pool(raw: bytes, size_bytes_max: int = TRANSACTION_SIZE_BYTES_MAX) -> Transaction:
    """Decode a submitted transaction, checking its size before parsing. Raises InvalidTransaction."""
    validate_size(raw, size_bytes_max)
    tx = decode_transaction(raw)
    if not tx.is_signed or tx.type == BLOB_TYPE:
        raise InvalidTransaction("transaction type not supported")
    return tx


def validate_not_for_live_chain(tx: Transaction, chain_id: int, live: ForkOrigin | None) -> None:
    """On a fork with its own id, raise InvalidTransaction if a signature would take effect on the live chain."""
    if live is None or live.chain_id == chain_id:
        return
    advice = describe_live_chain_id(chain_id, live)
    if tx.chain_id == live.chain_id:
        raise InvalidTransaction(f"{WRONG_CHAIN_ID}: have {tx.chain_id} want {chain_id}; {advice}")
    if any(each.chain_id == live.chain_id for each in tx.authorization_list):
        raise InvalidTransaction(
            f"invalid chain id in an authorization: have {live.chain_id} want {chain_id}; {advice}"
        )
    if tx.chain_id is None and live.requires_replay_protection:
        raise InvalidTransaction(
            f"{UNPROTECTED}: this one would also be valid on the live chain; sign it for chain {chain_id}, or start a "
            f"new fork with --chain-id {chain_id} to accept it"
        )


def describe_live_chain_id(chain_id: int, live: ForkOrigin) -> str:
    """Return the advice for a client that uses the live chain's id on a fork."""
    return (
        f"this fork has its own id, so sign for chain {chain_id}, or start a new fork with --chain-id {live.chain_id}"
    )


def validate_stateless(
    tx: Transaction, chain_id: int, rules: Rules, block_gas_limit: int, l1: L1Parameters, tip_wei_min: int = 0
) -> None:
    """Run the checks that do not depend on the sender's account. Raises InvalidTransaction."""
    if not tx.is_signed:
        raise InvalidTransaction("transaction type not supported")
    if tx.to is None and len(tx.data) > INITCODE_SIZE_BYTES_MAX:
        raise InvalidTransaction(
            f"max initcode size exceeded: code size {len(tx.data)}, limit {INITCODE_SIZE_BYTES_MAX}"
        )
    check_gas_cap(tx, rules)
    if tx.gas_limit > block_gas_limit:
        raise InvalidTransaction("exceeds block gas limit")
    if tx.max_priority_fee_per_gas > tx.max_fee_per_gas:
        raise InvalidTransaction("max priority fee per gas higher than max fee per gas")
    if tx.chain_id is None:
        if chain_id not in DEVELOPMENT_CHAIN_IDS:
            raise InvalidTransaction(UNPROTECTED)
    elif tx.chain_id != chain_id:
        raise InvalidTransaction(f"{WRONG_CHAIN_ID}: have {tx.chain_id} want {chain_id}")
    if tx.nonce >= NONCE_END:
        raise InvalidTransaction("nonce has max value")
    if tx.gas_limit < tx.intrinsic_gas:
        raise InvalidTransaction(f"intrinsic gas too low: gas {tx.gas_limit}, minimum needed {tx.intrinsic_gas}")
    if rules.isthmus and tx.gas_limit < tx.floor_gas:
        raise InvalidTransaction(
            f"insufficient gas for floor data gas cost: gas {tx.gas_limit}, minimum needed {tx.floor_gas}"
        )
    if l1.da_footprint_gas_scalar and da_footprint(tx.fee_size_max, l1) > block_gas_limit:
        footprint = da_footprint(tx.fee_size, l1)
        if footprint > block_gas_limit:
            text = f"DA footprint {footprint}, limit {block_gas_limit}"
            raise InvalidTransaction(f"exceeds block gas limit: {text}")
    if tx.max_priority_fee_per_gas < tip_wei_min:
        raise InvalidTransaction(
            f"transaction underpriced: gas tip cap {tx.max_priority_fee_per_gas}, minimum needed {tip_wei_min}"
        )


def validate_sender(tx: Transaction, account: Account | None, cost: int, queued_cost: int) -> None:
    """Validate a transaction against its sender's account.

    Args:
        tx: The transaction.
        account: The sender's account after the open block's flashblocks.
        cost: The transaction's maximum cost in wei.
        queued_cost: That of the sender's other transactions that the account has yet to pay for.

    Raises:
        InvalidTransaction: If the sender is a contract, the nonce is too low or the balance is insufficient.
    """
    if account is not None and account.code.raw and account.code.delegate is None:
        raise InvalidTransaction(f"sender not an eoa: address 0x{tx.sender.hex()}, len(code): {len(account.code.raw)}")
    nonce, balance = (account.nonce, account.balance) if account else (0, 0)
    validate_nonce_and_funds(tx, nonce, balance, cost, queued_cost)


def validate_nonce_and_funds(tx: Transaction, nonce: int, balance: int, cost: int, queued_cost: int) -> None:
    """Run the checks of `validate_sender` that need only the account's nonce and balance."""
    if tx.nonce < nonce:
        raise InvalidTransaction(f"nonce too low: next nonce {nonce}, tx nonce {tx.nonce}")
    if balance < cost:
        raise InvalidTransaction(
            f"insufficient funds for gas * price + value: balance {balance}, tx cost {cost}, overshot {cost - balance}"
        )
    if balance < queued_cost + cost:
        raise InvalidTransaction(
            "insufficient funds for gas * price + value: "
            f"balance {balance}, queued cost {queued_cost}, tx cost {cost}, overshot {queued_cost + cost - balance}"
        )


def outbids(tx: Transaction, old: Transaction, bump_percent: int = REPLACEMENT_BUMP_PERCENT) -> bool:
    """Return whether `tx` raises both fee caps of `old` by the replacement bump (geth: PriceBump)."""
    factor = 100 + bump_percent
    return (
        tx.max_fee_per_gas > old.max_fee_per_gas
        and tx.max_priority_fee_per_gas > old.max_priority_fee_per_gas
        and tx.max_fee_per_gas >= old.max_fee_per_gas * factor // 100
        and tx.max_priority_fee_per_gas >= old.max_priority_fee_per_gas * factor // 100
    )
