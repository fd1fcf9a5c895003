"""`eth_simulateV1`: execute hypothetical blocks of calls on top of a real block; each call sees the earlier ones.

The base may be the pending block, so a wallet can preview a transaction on top of everything preconfirmed. Calls need
no signature, and no nonce or fee unless `validation` is set. With `traceTransfers`, ETH transfers appear in a call's
logs as token transfers of address 0xeeee…, but the block header does not commit to those logs.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any

import msgspec

from flashblocks.execution.block.fees import MESSAGE_PASSER, next_base_fee
from flashblocks.execution.block.open_block import NO_L1_PARAMETERS
from flashblocks.execution.block.system_calls import run_system_calls
from flashblocks.execution.block.transact import (
    TransactionOutcome,
    apply_transaction,
    apply_without_fees,
    precompile_addresses,
)
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.evm.message import TRANSFER_ADDRESS, TRANSFER_TOPIC
from flashblocks.execution.primitives.header import EMPTY_REQUESTS_HASH, Header
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import Log, LogTotals, Receipt, bloom_bits
from flashblocks.execution.primitives.rlp import RlpItem, encode, minimal_bytes
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.arguments import (
    BlockOverride,
    parse_block_override,
    parse_call_arguments,
    parse_state_overrides,
)
from flashblocks.execution.rpc.calls import (
    GAS_CAP_DEFAULT,
    AccountOverride,
    apply_overrides,
    as_transaction,
    effective_price,
)
from flashblocks.execution.rpc.reverts import revert_error
from flashblocks.execution.rpc.serialization import block_json, logs_json_bytes_min, receipts_json
from flashblocks.execution.state.block_state import BlockState, Environment
from flashblocks.execution.state.ordered_trie import ordered_root
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY, BLOCK_TIME_MS
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_int
from flashblocks.wire.jsonrpc import EXECUTION_REVERTED, INTERNAL_ERROR, INVALID_PARAMS, SERVER_ERROR, RpcError

BLOCKS_MAX = 256
CALLS_MAX = 1_000
DEFAULT_BLOCK_TIME_S = 2

INSUFFICIENT_FUNDS = -38014
INTRINSIC_GAS = -38013
BLOCK_GAS_LIMIT = -38015
NUMBERS_NOT_ASCENDING = -38020
TIMES_NOT_ASCENDING = -38021
TOO_MANY = -38026
VM_ERROR = -32015
VALIDATION_ERROR_CODES = {  # execution-apis error codes for calls that fail validation, by prefix of the error message
    "nonce too low": -38010,
    "nonce too high": -38011,
    "max fee per gas less than block base fee": -38012,
    "intrinsic gas too low": INTRINSIC_GAS,
    "insufficient gas for floor data": INTRINSIC_GAS,
    "insufficient funds": INSUFFICIENT_FUNDS,
    "gas limit reached": BLOCK_GAS_LIMIT,
    "nonce has max value": INTERNAL_ERROR,
    "max initcode size exceeded": -38025,
}


class SimulatedCall(msgspec.Struct, frozen=True):
    """One simulated call: the arguments of `calls.call`, its nonce, and its fees in wei per gas."""

    arguments: dict[str, Any]
    nonce: int | None
    max_fee: int
    max_tip: int


class SimulatedBlock(msgspec.Struct, frozen=True):
    """One block to simulate: its header overrides, state overrides and calls."""

    block_override: BlockOverride
    state_overrides: dict[bytes, AccountOverride]
    calls: tuple[SimulatedCall, ...]


class Simulation(msgspec.Struct, frozen=True):
    """A parsed `eth_simulateV1` request."""

    blocks: tuple[SimulatedBlock, ...]
    full_transactions: bool = False
    validation: bool = False
    trace_transfers: bool = False


def parse_simulation(obj: Any) -> Simulation:
    """Parse the first parameter of `eth_simulateV1`. Raise WireError or RpcError if it is invalid."""
    if not isinstance(obj, dict) or not isinstance(obj.get("blockStateCalls"), list) or not obj["blockStateCalls"]:
        raise RpcError(INVALID_PARAMS, "empty input")
    blocks = tuple(_parse_block(each) for each in obj["blockStateCalls"])
    if len(blocks) > BLOCKS_MAX or sum(len(block.calls) for block in blocks) > CALLS_MAX:
        raise RpcError(TOO_MANY, "too many blocks or calls")
    flags = (bool(obj.get(name)) for name in ("returnFullTransactions", "validation", "traceTransfers"))
    return Simulation(blocks, *flags)


def _parse_block(obj: Any) -> SimulatedBlock:
    if not isinstance(obj, dict):
        raise WireError("blockStateCalls: expected objects")
    calls = obj.get("calls") or []
    if not isinstance(calls, list):
        raise WireError("calls: expected an array")
    return SimulatedBlock(
        parse_block_override(obj.get("blockOverrides")),
        parse_state_overrides(obj.get("stateOverrides")) or {},
        tuple(_parse_call(call) for call in calls),
    )


def _parse_call(obj: Any) -> SimulatedCall:
    arguments = parse_call_arguments(obj)
    max_fee = arguments.pop("gas_price", 0)
    max_tip = arguments.pop("tip", max_fee)
    nonce = obj.get("nonce")
    return SimulatedCall(arguments, None if nonce is None else to_int(nonce, "nonce"), max_fee, max_tip)


def infer_block_time_s(timestamps: Sequence[int]) -> int:
    """Return the block time of consecutive blocks: their smallest interval, because slots may be skipped."""
    return min(
        (later - earlier for earlier, later in pairwise(timestamps) if later > earlier), default=DEFAULT_BLOCK_TIME_S
    )


def simulate(
    spec: ChainSpec,
    base: Header,
    state: WorldState,
    simulation: Simulation,
    block_hashes: Callable[[int], bytes | None],
    *,
    block_time_s: int = DEFAULT_BLOCK_TIME_S,
    gas_max: int = GAS_CAP_DEFAULT,
    deadline: float | None = None,
    clock: Callable[[], float] | None = None,
    on_call: Callable[[int], None] = lambda size_bytes: None,
) -> list[dict[str, Any]]:
    """Simulate the requested blocks on top of `base`, and return them as JSON.

    Blocks are `block_time_s` apart, or 200 ms under Denim. All calls together may use at most `gas_max` gas. Execution
    is aborted with an exception when `clock()` reaches `deadline`. `on_call` gets the least size of each call's
    result as JSON, and may raise.

    Raises:
        RpcError: If one of the blocks or calls is invalid.
    """
    known: dict[int, bytes] = {base.number: base.hash}
    blocks_json: list[dict[str, Any]] = []
    parent = base
    gas_left = gas_max
    part_ms = state.storage(BASE_TIME_PREDEPLOY, 0) if spec.is_denim(base.timestamp) else 0
    for block in _fill_number_gaps(base.number, simulation.blocks):
        time_ms = _next_block_time_ms(
            spec, 1000 * parent.timestamp + part_ms, block.block_override.header.get("timestamp"), block_time_s
        )
        seconds, part_ms = divmod(time_ms, 1000)
        changed = {**block.block_override.header, "timestamp": seconds}
        header = _next_header(parent, changed, spec, simulation.validation)
        working = BlockState(state, Environment.from_header(spec, header, lambda n: known.get(n) or block_hashes(n)))
        working.deadline = deadline
        working.clock = clock
        if block.block_override.blob_base_fee is not None:
            working.blob_base_fee = block.block_override.blob_base_fee
        run_system_calls(working, header.parent_hash, header.parent_beacon_root)
        # Emulate the deposit that sets the millisecond part of the time in every Denim block.
        if spec.is_denim(base.timestamp):
            working.overwrite_storage(BASE_TIME_PREDEPLOY, 0, part_ms)
        try:
            apply_overrides(working, block.state_overrides)
        except InvalidTransaction as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        working.logs_transfers = simulation.trace_transfers
        results = _run_calls(spec, working, header, block.calls, gas_left, simulation.validation, on_call)
        state = working.world_state()
        transactions = [tx for tx, _, _ in results]
        receipts = [receipt for _, receipt, _ in results]
        header = _finalize_header(header, state, transactions, receipts)
        gas_left -= header.gas_used
        known[header.number] = header.hash
        reported_ms = time_ms if spec.is_denim(seconds) else None
        blocks_json.append(_block_result_json(header, results, simulation.full_transactions, reported_ms))
        parent = header
    return blocks_json


def _fill_number_gaps(number: int, blocks: Sequence[SimulatedBlock]) -> list[SimulatedBlock]:
    """Return the blocks after `number`, inserting empty ones where a number override skips some."""
    filled: list[SimulatedBlock] = []
    for block in blocks:
        wanted = block.block_override.header.get("number", number + 1)
        if wanted <= number:
            raise RpcError(NUMBERS_NOT_ASCENDING, f"block numbers must be in order: {wanted} <= {number}")
        if len(filled) + wanted - number > BLOCKS_MAX:
            raise RpcError(TOO_MANY, "too many blocks")
        filled += [SimulatedBlock(BlockOverride({}), {}, ())] * (wanted - number - 1) + [block]
        number = wanted
    return filled


def _next_block_time_ms(spec: ChainSpec, before_ms: int, wanted_s: int | None, block_time_s: int) -> int:
    """Return the next block's time in ms: one block time later, or within the requested second `wanted_s`."""
    before_s = before_ms // 1000
    if wanted_s is None:
        return before_ms + (BLOCK_TIME_MS if spec.is_denim(before_s) else 1000 * block_time_s)
    if not spec.is_valid_child_timestamp(before_s, wanted_s):
        raise RpcError(TIMES_NOT_ASCENDING, f"block timestamps must be in order: {wanted_s} <= {before_s}")
    return max(1000 * wanted_s, min(before_ms + BLOCK_TIME_MS, 1000 * wanted_s + 1000 - BLOCK_TIME_MS))


def _next_header(parent: Header, changed: dict[str, Any], spec: ChainSpec, validation: bool) -> Header:
    fields: dict[str, Any] = {
        "number": parent.number + 1,
        "base_fee_per_gas": next_base_fee(spec, parent) if validation else 0,
        "gas_limit": parent.gas_limit,
        "fee_recipient": parent.fee_recipient,
        **changed,
    }
    return Header(
        parent_hash=parent.hash,
        state_root=parent.state_root,
        extra_data=parent.extra_data,
        requests_hash=EMPTY_REQUESTS_HASH if spec.is_isthmus(fields["timestamp"]) else None,
        **fields,
    )


CallResults = list[tuple[Transaction, Receipt, TransactionOutcome]]


def _run_calls(
    spec: ChainSpec,
    working: BlockState,
    header: Header,
    calls: Sequence[SimulatedCall],
    gas_left: int,
    validation: bool,
    on_call: Callable[[int], None],
) -> CallResults:
    results: CallResults = []
    used = 0
    warm = precompile_addresses(working.environment.rules) | {header.fee_recipient}
    gas_cap = working.environment.rules.transaction_gas_max if validation else None
    for call in calls:
        gas_available = min(header.gas_limit, gas_left) - used
        gas = call.arguments.get("gas", min(gas_available, gas_cap or gas_available))
        if gas > header.gas_limit - used:
            raise RpcError(BLOCK_GAS_LIMIT, f"block gas limit reached: {gas} > {header.gas_limit - used}")
        tx = _call_as_transaction(spec, working, call, min(gas, gas_available))
        outcome = _run_validated(working, warm, tx, gas_available) if validation else _run_unpaid(working, warm, tx)
        working.end_transaction()
        if working.logs_transfers and outcome.success and tx.value and not outcome.logs and tx.to is not None:
            # A plain transfer runs no code, so no call frame has logged it.
            outcome.logs = (_transfer_log(tx.sender, tx.to, tx.value),)
        on_call(2 * len(outcome.output) + logs_json_bytes_min(LogTotals.of(outcome.logs)))
        used += outcome.gas_used
        results.append((tx, _receipt(tx, outcome, used), outcome))
    return results


def _run_validated(
    working: BlockState, warm: frozenset[bytes], tx: Transaction, gas_available: int
) -> TransactionOutcome:
    try:
        return apply_transaction(working, warm, tx, NO_L1_PARAMETERS, gas_available, allow_contract_sender=True)
    except InvalidTransaction as error:
        raise _validation_error(error) from None


def _validation_error(error: InvalidTransaction) -> RpcError:
    codes = (code for text, code in VALIDATION_ERROR_CODES.items() if str(error).startswith(text))
    return RpcError(next(codes, INVALID_PARAMS), str(error))


def _run_unpaid(working: BlockState, warm: frozenset[bytes], tx: Transaction) -> TransactionOutcome:
    need = tx.value
    have = working.get_balance(tx.sender)
    if have < need:
        text = f"insufficient funds for gas * price + value: address {data(tx.sender)} have {have} want {need}"
        raise RpcError(INSUFFICIENT_FUNDS, text)
    try:
        price = effective_price(tx.sender, tx.max_fee_per_gas, tx.max_priority_fee_per_gas, working.base_fee)
        return apply_without_fees(working, warm, tx, price)
    except InvalidTransaction as error:
        raise _validation_error(error) from None


def _transfer_log(sender: bytes, to: bytes, value: int) -> Log:
    topics = TRANSFER_TOPIC.to_bytes(32, "big"), sender.rjust(32, b"\0"), to.rjust(32, b"\0")
    return Log(TRANSFER_ADDRESS, topics, value.to_bytes(32, "big"))


def _receipt(tx: Transaction, outcome: TransactionOutcome, used: int) -> Receipt:
    logs = tuple(log for log in outcome.logs if log.address != TRANSFER_ADDRESS)
    return Receipt(
        type=tx.type,
        status=int(outcome.success),
        cumulative_gas_used=used,
        gas_used=outcome.gas_used,
        logs=logs,
        bloom=bloom_bits(logs).to_bytes(256, "big"),
        tx_hash=tx.hash,
        contract_address=outcome.contract_address,
    )


def _call_as_transaction(spec: ChainSpec, working: BlockState, call: SimulatedCall, gas: int) -> Transaction:
    """Convert the call to a type-2 transaction with an empty signature, so that it has a hash and fits in a block."""
    tx = as_transaction(call.arguments, gas)
    tx.chain_id = spec.chain_id
    tx.nonce = working.get_nonce(tx.sender) if call.nonce is None else call.nonce
    tx.max_fee_per_gas = call.max_fee
    tx.max_priority_fee_per_gas = call.max_tip
    access: list[RlpItem] = [
        [address, [slot.to_bytes(32, "big") for slot in slots]] for address, slots in tx.access_list
    ]
    numbers: list[RlpItem] = [
        minimal_bytes(each) for each in (spec.chain_id, tx.nonce, tx.max_priority_fee_per_gas, tx.max_fee_per_gas, gas)
    ]
    tail: list[RlpItem] = [tx.to or b"", minimal_bytes(tx.value), tx.data, access, b"", b"", b""]
    tx.raw = bytes((tx.type,)) + encode([*numbers, *tail])
    tx.hash = keccak256(tx.raw)
    return tx


def _finalize_header(
    header: Header, state: WorldState, transactions: list[Transaction], receipts: list[Receipt]
) -> Header:
    bloom = 0
    for receipt in receipts:
        bloom |= int.from_bytes(receipt.bloom, "big")
    return msgspec.structs.replace(
        header,
        state_root=state.root,
        transactions_root=ordered_root([tx.raw for tx in transactions]),
        receipts_root=ordered_root([receipt.consensus_rlp() for receipt in receipts]),
        logs_bloom=bloom.to_bytes(256, "big"),
        gas_used=receipts[-1].cumulative_gas_used if receipts else 0,
        withdrawals_root=state.storage_root(MESSAGE_PASSER),
    )


def _block_result_json(header: Header, results: CallResults, full: bool, time_ms: int | None) -> dict[str, Any]:
    transactions = tuple(tx for tx, _, _ in results)
    block = ChainBlock(header, transactions, tuple(receipt for _, receipt, _ in results), None)
    # The result lists all logs of a call, including transfer logs, with consecutive log indices.
    logged = tuple(msgspec.structs.replace(receipt, logs=outcome.logs) for _, receipt, outcome in results)
    receipts_as_json = receipts_json(ChainBlock(header, transactions, logged, None))
    calls = []
    for (_, _, outcome), receipt in zip(results, receipts_as_json, strict=True):
        call = {
            "returnData": data(outcome.output if outcome.success else b""),
            "logs": receipt["logs"],
            "gasUsed": receipt["gasUsed"],
            "maxUsedGas": quantity(outcome.max_gas_used),
            "status": receipt["status"],
        }
        if outcome.error is not None:
            error = revert_error(outcome.error, outcome.output)
            code = error.code if error.code == EXECUTION_REVERTED else VM_ERROR
            call["error"] = RpcError(code, error.message, error.data).to_json()
        calls.append(call)
    when = {} if time_ms is None else {"timestampMs": quantity(time_ms)}
    return block_json(block, full=full) | when | {"calls": calls}
