"""eth_call and eth_estimateGas: execute a message in a header's environment without building a block."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from flashblocks.execution.block.transact import apply_without_fees, check_fee_cap, precompile_addresses
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import CallReverted, InvalidTransaction
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.primitives.transaction import (
    AccessList,
    Authorization,
    Transaction,
    intrinsic_and_floor_gas,
    unsigned_transaction,
)
from flashblocks.execution.state.block_state import BlockHashes, BlockState, Environment
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.journal import EMPTY_RECORD
from flashblocks.execution.state.world import WorldState

GAS_CAP_DEFAULT = 50_000_000  # geth's --rpc.gascap
ESTIMATE_ERROR_RATIO = 0.015  # as in geth: stop bisecting when the bounds are this close
CALL_STIPEND_GAS = 2_300


class AccountOverride(msgspec.Struct, frozen=True):
    """Overrides of one account for a call. `state` replaces the whole storage; `state_diff` sets single slots."""

    balance: int | None = None
    nonce: int | None = None
    code: bytes | None = None
    state: Mapping[int, int] | None = None
    state_diff: Mapping[int, int] | None = None
    move_precompile_to: bytes | None = None


Overrides = Mapping[bytes, AccountOverride]


class CallResult(msgspec.Struct, frozen=True):
    """The result of a call. `gas_used` includes the intrinsic gas and is after refunds."""

    output: bytes
    gas_used: int
    error: str | None  # geth's error message, or None on success
    revert_data: bytes
    logs: tuple[Log, ...]


def call(
    spec: ChainSpec,
    header: Header,
    state: WorldState,
    *,
    sender: bytes = bytes(20),
    to: bytes | None = None,
    data: bytes = b"",
    value: int = 0,
    gas: int | None = None,
    gas_price: int = 0,
    tip: int | None = None,
    access_list: AccessList = (),
    authorization_list: Sequence[Authorization] = (),
    overrides: Overrides | None = None,
    blob_base_fee: int | None = None,
    block_hashes: BlockHashes | None = None,
    deadline: float | None = None,
    clock: Callable[[], float] | None = None,
    journal: Callable[[WorldState, Environment], BlockState] = BlockState,
) -> CallResult:
    """Run a message on `state` as if in the block of `header`, and discard its writes.

    With `to=None`, `data` is initcode. The sender needs no nonce or key and pays no fee, but if `gas_price` is set, its
    balance must cover `gas` at that price. With a `tip`, `gas_price` is the fee cap and GASPRICE is the base fee plus
    the tip. As in geth, the base fee reads as 0 while the gas price is 0. `journal` creates the state object on which
    the message runs.

    Raises:
        InvalidTransaction: If the message cannot start.
        OutOfTime: If the message is still running at `deadline`, as measured by `clock`.
    """
    environment = Environment.from_header(spec, header, block_hashes)
    price = effective_price(sender, gas_price, tip, environment.base_fee)
    if price == 0:
        environment = msgspec.structs.replace(environment, base_fee=0)
    working = journal(state, environment)
    if blob_base_fee is not None:
        working.blob_base_fee = blob_base_fee
    working.deadline = deadline
    working.clock = clock
    apply_overrides(working, overrides or {})
    if gas is None:
        gas = min(header.gas_limit, GAS_CAP_DEFAULT)
    need = gas * gas_price + value
    have = working.get_balance(sender)
    if have < need:
        raise InvalidTransaction(
            f"insufficient funds for gas * price + value: address 0x{sender.hex()} have {have} want {need}"
        )
    tx = unsigned_transaction(
        sender=sender,
        to=to,
        data=data,
        value=value,
        gas_limit=gas,
        access_list=access_list,
        authorizations=tuple(authorization_list),
    )
    warm = precompile_addresses(environment.rules) | {header.fee_recipient}
    outcome = apply_without_fees(working, warm, tx, price)
    return CallResult(
        outcome.output if outcome.success else b"",
        outcome.gas_used,
        outcome.error,
        b"" if outcome.success else outcome.output,
        outcome.logs,
    )


def effective_price(sender: bytes, max_fee: int, tip: int | None, base_fee: int) -> int:
    """Return the price per gas, in wei. Raises InvalidTransaction with geth's message for invalid fees.

    With `tip=None`, `max_fee` is a legacy gas price and is paid in full. Without any fee, nothing is checked or paid.
    """
    if not max_fee and not tip:
        return 0
    if tip is not None and tip > max_fee:
        raise InvalidTransaction(
            f"max priority fee per gas higher than max fee per gas: address 0x{sender.hex()}, "
            f"maxPriorityFeePerGas: {tip}, maxFeePerGas: {max_fee}"
        )
    check_fee_cap(sender, max_fee, base_fee)
    return max_fee if tip is None else min(max_fee, base_fee + tip)


def as_transaction(arguments: Mapping[str, Any], gas: int) -> Transaction:
    """Return the unsigned transaction that `call` would run for these arguments."""
    return unsigned_transaction(
        sender=arguments.get("sender", bytes(20)),
        to=arguments.get("to"),
        data=arguments.get("data", b""),
        value=arguments.get("value", 0),
        gas_limit=gas,
        access_list=arguments.get("access_list", ()),
        authorizations=arguments.get("authorization_list", ()),
    )


def estimate_gas(
    spec: ChainSpec,
    header: Header,
    state: WorldState,
    *,
    sender: bytes = bytes(20),
    to: bytes | None = None,
    data: bytes = b"",
    value: int = 0,
    gas: int | None = None,
    gas_price: int = 0,
    tip: int | None = None,
    access_list: AccessList = (),
    authorization_list: Sequence[Authorization] = (),
    overrides: Overrides | None = None,
    blob_base_fee: int | None = None,
    block_hashes: BlockHashes | None = None,
    deadline: float | None = None,
    clock: Callable[[], float] | None = None,
) -> int:
    """Find a gas limit at which the message succeeds, using geth's bisection (accurate to 1.5 %).

    Raises:
        CallReverted: If the message fails at every limit. The exception carries the revert data.
        InvalidTransaction: If the message cannot start.
        OutOfTime: If the attempts do not all finish before `deadline`.
    """
    highest = min(header.gas_limit, GAS_CAP_DEFAULT) if gas is None else min(gas, header.gas_limit)
    highest = min(highest, spec.rules(header.timestamp).transaction_gas_max or highest)
    intrinsic, floor = intrinsic_and_floor_gas(data, to is None, access_list, len(authorization_list))
    min_gas = max(intrinsic, floor if spec.is_isthmus(header.timestamp) else 0)
    if effective_price(sender, gas_price, tip, header.base_fee_per_gas):
        have = _balance(state, sender, overrides)
        if have < min_gas * gas_price + value:
            raise InvalidTransaction(
                f"insufficient funds for gas * price + value: address 0x{sender.hex()} "
                f"have {have} want {min_gas * gas_price + value}"
            )
        highest = min(highest, (have - value) // gas_price)

    def attempt(limit: int) -> CallResult:
        return call(
            spec,
            header,
            state,
            sender=sender,
            to=to,
            data=data,
            value=value,
            gas=limit,
            gas_price=gas_price,
            tip=tip,
            access_list=access_list,
            authorization_list=authorization_list,
            overrides=overrides,
            blob_base_fee=blob_base_fee,
            block_hashes=block_hashes,
            deadline=deadline,
            clock=clock,
        )

    first = attempt(highest)
    if first.error is not None:
        if first.error == "out of gas":
            raise CallReverted(f"gas required exceeds allowance ({highest})")
        raise CallReverted(first.error, first.revert_data)
    lowest = max(min_gas, first.gas_used) - 1
    # Most calls need exactly the gas that they use, or that plus a stipend and the 1/64 retained by EIP-150.
    if lowest + 1 < highest and attempt(lowest + 1).error is None:
        return lowest + 1
    guess = (first.gas_used + CALL_STIPEND_GAS) * 64 // 63
    if lowest < guess < highest:
        if attempt(guess).error is None:
            highest = guess
        else:
            lowest = guess
    while lowest + 1 < highest:
        if (highest - lowest) / highest < ESTIMATE_ERROR_RATIO:
            break
        middle = min((highest + lowest) // 2, lowest * 2)
        if attempt(middle).error is None:
            highest = middle
        else:
            lowest = middle
    return highest


def apply_overrides(state: BlockState, overrides: Overrides) -> None:
    """Apply eth_call's state overrides to `state`. Raises InvalidTransaction."""
    _override_precompiles(state, overrides)
    for address, override in overrides.items():
        nonce, balance, code = state.record(address) or EMPTY_RECORD
        state.write(
            address,
            (
                nonce if override.nonce is None else override.nonce,
                balance if override.balance is None else override.balance,
                code if override.code is None else Code.from_bytes(override.code),
            ),
        )
        if override.state is not None:
            state.replace_storage(address, dict(override.state))
        for slot, value in (override.state_diff or {}).items():
            state.set_storage(address, slot, value)


def _override_precompiles(state: BlockState, overrides: Overrides) -> None:
    """Disable the precompiles at overridden addresses and apply movePrecompileToAddress, as geth does."""
    standard = precompile_addresses(state.environment.rules)
    if not any(address in standard or override.move_precompile_to for address, override in overrides.items()):
        return
    from flashblocks.execution.evm.frame import frame_class  # imports py-evm, which most calls do not need

    frames = frame_class(state)
    table = {address: run for address, run in frames._precompiles.items() if address not in overrides}
    for address, override in sorted(overrides.items()):
        to = override.move_precompile_to
        if to is None:
            continue
        if address not in standard:
            raise InvalidTransaction(f"account 0x{address.hex()} is not a precompile")
        if to in overrides:
            raise InvalidTransaction(f"account 0x{to.hex()} is already overridden")
        table[to] = frames._precompiles[address]
    state.frame_classes = {state.environment.rules.name: type(frames.__name__, (frames,), {"_precompiles": table})}


def _balance(state: WorldState, address: bytes, overrides: Overrides | None) -> int:
    override = (overrides or {}).get(address)
    return state.balance(address) if override is None or override.balance is None else override.balance
