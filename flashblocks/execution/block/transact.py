"""Apply one OP Stack transaction to the state: validation, fees, execution and refunds.

This module follows op-geth's order of checks and its error messages. It replaces py-evm's transaction layer, which buys
gas before the intrinsic gas check, accepts an EIP-7623 floor above the gas limit, does not check the chain id, EIP-3607
or a tip above the fee cap, and mishandles a refund that reaches the floor.
"""

import msgspec

from flashblocks.execution.block.fees import (
    BASE_FEE_VAULT,
    L1_FEE_VAULT,
    OPERATOR_FEE_VAULT,
    L1Parameters,
    ecotone_l1_fee,
    l1_fee,
    operator_fee,
)
from flashblocks.execution.chain_spec import Rules
from flashblocks.execution.errors import CallCannotStart, InvalidTransaction
from flashblocks.execution.evm import backend
from flashblocks.execution.evm.message import EvmCall, EvmResult
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.primitives.rlp import encode, minimal_bytes
from flashblocks.execution.primitives.transaction import SET_CODE_TYPE, UINT64_END, Authorization, Transaction
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.code import DELEGATION_PREFIX, NO_CODE, Code
from flashblocks.execution.state.journal import EMPTY_RECORD

REFUND_DIVISOR = 5  # EIP-3529
AUTHORIZATION_REFUND_GAS = 25_000 - 12_500  # EIP-7702: PER_EMPTY_ACCOUNT_COST − PER_AUTH_BASE_COST
INITCODE_SIZE_LIMIT_BYTES = 49_152  # EIP-3860
UINT256_END = 1 << 256
ZERO_ADDRESS = bytes(20)


class TransactionOutcome(msgspec.Struct, gc=False):
    """The result of applying a transaction. Prices and fees are in wei."""

    success: bool
    gas_used: int
    logs: tuple[Log, ...]
    output: bytes
    error: str | None
    contract_address: bytes | None
    effective_gas_price: int
    l1_fee: int
    deposit_nonce: int | None
    gas_refund: int = 0
    max_gas_used: int = 0
    """Gas used before refunds, which is the amount that must be available during execution."""


def apply_transaction(
    state: BlockState,
    warm: frozenset[bytes],
    tx: Transaction,
    l1: L1Parameters,
    gas_available: int,
    *,
    gas_refund: int = 0,
    allow_contract_sender: bool = False,
) -> TransactionOutcome:
    """Validate and execute `tx` on `state`.

    Args:
        state: The block's state.
        warm: Addresses that are warm from the start (EIP-2929).
        tx: The transaction.
        l1: The block's L1 fee parameters.
        gas_available: Gas left in the block.
        gas_refund: Gas that the sequencer refunds to this transaction (Lagoon).
        allow_contract_sender: Whether the sender may have code, for unsigned transactions in simulations.

    Raises:
        InvalidTransaction: The state may then be partly written, and the caller must revert it.
    """
    if tx.is_deposit:
        if tx.gas_limit > gas_available:
            raise InvalidTransaction("gas limit reached")
        if gas_refund:
            raise InvalidTransaction("a deposit cannot receive a gas refund")
        state.begin_transaction(warm)
        return _apply_deposit(state, tx)
    sender = tx.sender
    _validate(state, tx, sender, gas_available, allow_contract_sender)
    state.begin_transaction(warm)
    return _apply_signed(state, tx, sender, l1, gas_refund)


def check_fee_cap(sender: bytes, max_fee_per_gas: int, base_fee: int) -> None:
    """Raise InvalidTransaction if the fee cap is below the block's base fee."""
    if max_fee_per_gas < base_fee:
        raise InvalidTransaction(
            f"max fee per gas less than block base fee: address 0x{sender.hex()}, "
            f"maxFeePerGas: {max_fee_per_gas}, baseFee: {base_fee}"
        )


def _validate(
    state: BlockState, tx: Transaction, sender: bytes, gas_available: int, allow_contract_sender: bool
) -> None:
    """Run all checks of a signed transaction except the balance (op-geth: preCheck, IntrinsicGas, FloorDataGas)."""
    environment = state.environment
    rules = environment.rules
    if tx.type == SET_CODE_TYPE and not rules.isthmus:
        raise InvalidTransaction("transaction type not supported")
    if tx.chain_id is not None and tx.chain_id != environment.chain_id:
        raise InvalidTransaction(f"invalid chain id for signer: have {tx.chain_id} want {environment.chain_id}")
    nonce, _, code = state.record(sender) or EMPTY_RECORD
    if tx.nonce < nonce:
        raise InvalidTransaction(f"nonce too low: address 0x{sender.hex()}, tx: {tx.nonce} state: {nonce}")
    if tx.nonce > nonce:
        raise InvalidTransaction(f"nonce too high: address 0x{sender.hex()}, tx: {tx.nonce} state: {nonce}")
    if tx.nonce + 1 >= UINT64_END:
        raise InvalidTransaction(f"nonce has max value: address 0x{sender.hex()}, nonce: {tx.nonce}")
    check_gas_cap(tx, rules)
    if (
        code is not NO_CODE and not allow_contract_sender and not (rules.isthmus and code.delegate is not None)
    ):  # EIP-3607
        raise InvalidTransaction(f"sender not an eoa: address 0x{sender.hex()}, codehash: 0x{code.hash.hex()}")
    if tx.max_fee_per_gas < tx.max_priority_fee_per_gas:
        raise InvalidTransaction(
            f"max priority fee per gas higher than max fee per gas: address 0x{sender.hex()}, "
            f"maxPriorityFeePerGas: {tx.max_priority_fee_per_gas}, maxFeePerGas: {tx.max_fee_per_gas}"
        )
    check_fee_cap(sender, tx.max_fee_per_gas, environment.base_fee)
    if tx.gas_limit > gas_available:
        raise InvalidTransaction("gas limit reached")
    if tx.gas_limit < tx.intrinsic_gas:
        raise InvalidTransaction(f"intrinsic gas too low: have {tx.gas_limit}, want {tx.intrinsic_gas}")
    if rules.isthmus and tx.gas_limit < tx.floor_gas:
        raise InvalidTransaction(f"insufficient gas for floor data gas cost: have {tx.gas_limit}, want {tx.floor_gas}")
    if tx.to is None and len(tx.data) > INITCODE_SIZE_LIMIT_BYTES:
        raise InvalidTransaction(
            f"max initcode size exceeded: code size {len(tx.data)} limit {INITCODE_SIZE_LIMIT_BYTES}"
        )


def check_gas_cap(tx: Transaction, rules: Rules) -> None:
    """Reject a transaction whose gas limit exceeds the fork's cap (EIP-7825). Deposits are exempt from the cap."""
    cap = rules.transaction_gas_max
    if cap is not None and tx.gas_limit > cap:
        raise InvalidTransaction(f"transaction gas limit too high (cap: {cap}, tx: {tx.gas_limit})")


def _apply_signed(
    state: BlockState, tx: Transaction, sender: bytes, l1: L1Parameters, gas_refund: int
) -> TransactionOutcome:
    environment = state.environment
    rules = environment.rules
    data_fee = 0
    if l1.base_fee or l1.blob_base_fee:
        data_fee = l1_fee(tx.fee_size, l1) if rules.fjord else ecotone_l1_fee(tx.raw, l1)
    operator_limit = operator_fee(tx.gas_limit, l1, rules)
    nonce, balance, code = state.record(sender) or EMPTY_RECORD
    max_cost = tx.gas_limit * tx.max_fee_per_gas + tx.value + data_fee + operator_limit
    if balance < max_cost or max_cost >= UINT256_END:
        raise InvalidTransaction(
            f"insufficient funds for gas * price + value: address 0x{sender.hex()} have {balance} want {max_cost}"
        )
    base_fee = environment.base_fee
    price = tx.effective_gas_price(base_fee)
    state.write(sender, (nonce + 1, balance - tx.gas_limit * price - data_fee - operator_limit, code))
    refund = 0
    if tx.authorization_list:
        for authorization in tx.authorization_list:
            refund += _apply_authorization(state, authorization)
    result = _execute(state, tx, sender, nonce, price)
    gas_used = _charged_gas(tx, result, refund, rules.isthmus) - gas_refund
    if gas_used < 0:
        raise InvalidTransaction(f"gas refund {gas_refund} exceeds the {gas_used + gas_refund} gas used")
    operator = operator_fee(gas_used, l1, rules)
    reimbursement = (tx.gas_limit - gas_used) * price + operator_limit - operator
    if reimbursement:
        state.delta_balance(sender, reimbursement)
    state.credit(environment.fee_recipient, gas_used * (price - base_fee))
    state.credit(BASE_FEE_VAULT, gas_used * base_fee)
    state.credit(L1_FEE_VAULT, data_fee)
    if rules.isthmus:
        state.credit(OPERATOR_FEE_VAULT, operator)
    _delete_dead_accounts(state, result)
    outcome = _build_outcome(result, created_address(tx, nonce), gas_used, price, data_fee)
    outcome.gas_refund = gas_refund
    outcome.max_gas_used = _unrefunded_gas(tx, result, rules.isthmus)
    return outcome


def _apply_deposit(state: BlockState, tx: Transaction) -> TransactionOutcome:
    """Apply a deposit. It pays no fees, its mint is never reverted, and it is included even if it cannot run."""
    sender = tx.sender
    if tx.mint:
        state.delta_balance(sender, tx.mint)
    nonce = state.get_nonce(sender)
    isthmus = state.environment.rules.isthmus
    checkpoint = state.snapshot()
    try:
        if tx.gas_limit < tx.intrinsic_gas or (isthmus and tx.gas_limit < tx.floor_gas):
            raise CallCannotStart("deposit gas limit is below its intrinsic gas")
        if tx.to is None and len(tx.data) > INITCODE_SIZE_LIMIT_BYTES:
            raise CallCannotStart("deposit initcode exceeds the size limit")
        state.increment_nonce(sender)
        result = _execute(state, tx, sender, nonce, 0)
    except CallCannotStart as error:
        state.revert(checkpoint)
        state.increment_nonce(sender)
        return TransactionOutcome(False, tx.gas_limit, (), b"", str(error), created_address(tx, nonce), 0, 0, nonce)
    gas_used = _charged_gas(tx, result, 0, isthmus)
    _delete_dead_accounts(state, result)
    return _build_outcome(result, created_address(tx, nonce), gas_used, 0, 0, nonce)


def apply_without_fees(
    state: BlockState, warm: frozenset[bytes], tx: Transaction, gas_price: int
) -> TransactionOutcome:
    """Run `tx` without fees, nonce check or signature (eth_call). Raises InvalidTransaction if it cannot start."""
    sender = tx.sender
    isthmus = state.environment.rules.isthmus
    min_gas = max(tx.intrinsic_gas, tx.floor_gas) if isthmus else tx.intrinsic_gas
    if tx.gas_limit < min_gas:
        raise InvalidTransaction(f"intrinsic gas too low: have {tx.gas_limit}, want {min_gas}")
    if tx.to is None and len(tx.data) > INITCODE_SIZE_LIMIT_BYTES:
        raise InvalidTransaction(
            f"max initcode size exceeded: code size {len(tx.data)} limit {INITCODE_SIZE_LIMIT_BYTES}"
        )
    state.begin_transaction(warm)
    nonce = state.get_nonce(sender)
    state.increment_nonce(sender)
    refund = sum(_apply_authorization(state, authorization) for authorization in tx.authorization_list)
    result = _execute(state, tx, sender, nonce, gas_price)
    outcome = _build_outcome(
        result, created_address(tx, nonce), _charged_gas(tx, result, refund, isthmus), gas_price, 0
    )
    outcome.max_gas_used = _unrefunded_gas(tx, result, isthmus)
    return outcome


def created_address(tx: Transaction, nonce: int) -> bytes | None:
    """Return the address of the contract that a transaction creates with this nonce, or None for a call."""
    if tx.to is not None:
        return None
    return keccak256(encode([tx.sender, minimal_bytes(nonce)]))[12:]


def _execute(state: BlockState, tx: Transaction, sender: bytes, nonce: int, price: int) -> EvmResult:
    """Run the call or creation of a transaction, after its gas is bought and its nonce incremented."""
    warm = state.warm
    warm.add(sender)
    for address, slots in tx.access_list:
        warm.add(address)
        for slot in slots:
            warm.add((address, slot))
    gas = tx.gas_limit - tx.intrinsic_gas
    to = tx.to
    if to is None:
        return _create(state, tx, nonce, price, gas)
    warm.add(to)
    code = state.code_of(to)
    code_at = to
    if code is not NO_CODE and state.environment.rules.isthmus and code.delegate is not None:
        code_at = code.delegate
        warm.add(code_at)
        code = state.code_of(code_at)
    if code is NO_CODE and state.frame_classes is None and (code_at != to or to not in PRECOMPILE_ADDRESSES):
        return _transfer(state, sender, to, tx.value, gas)
    return backend.run(state, EvmCall(gas, price, sender, to, tx.value, tx.data, code_at))


# Precompiles are at 0x01 to 0x11 and 0x100. A call to any other address without code is a plain transfer.
PRECOMPILE_ADDRESSES = frozenset(number.to_bytes(20, "big") for number in (*range(1, 0x12), 0x100))
_ISTHMUS_PRECOMPILES = frozenset(number.to_bytes(20, "big") for number in range(0x0B, 0x12))
_FJORD_PRECOMPILES = frozenset([(0x100).to_bytes(20, "big")])


def precompile_addresses(rules: Rules) -> frozenset[bytes]:
    """Return a fork's precompile addresses, which are warm from the start of every transaction (EIP-2929)."""
    if rules.isthmus:
        return PRECOMPILE_ADDRESSES
    return PRECOMPILE_ADDRESSES - _ISTHMUS_PRECOMPILES - (frozenset() if rules.fjord else _FJORD_PRECOMPILES)


def _transfer(state: BlockState, sender: bytes, to: bytes, value: int, gas: int) -> EvmResult:
    if not value:
        state.touch_account(to)
        return EvmResult(gas)
    available = state.get_balance(sender)
    if available < value:  # only a deposit gets here: a signed transaction's balance was checked
        raise CallCannotStart(f"{available} < {value}")
    if state.overflows(sender, to, value):
        return EvmResult(0, error="out of gas")
    state.delta_balance(sender, -value)
    state.delta_balance(to, value)
    return EvmResult(gas)


def _create(state: BlockState, tx: Transaction, nonce: int, price: int, gas: int) -> EvmResult:
    address = created_address(tx, nonce)
    assert address is not None
    state.warm.add(address)
    if state.has_code_or_nonce(address):  # EIP-684: all gas is used, nothing is created
        return EvmResult(0, error="contract address collision")
    return backend.run(state, EvmCall(gas, price, tx.sender, address, tx.value, tx.data, address, is_create=True))


def valid_authority(state: BlockState, authorization: Authorization) -> bytes | None:
    """Return the signer of an EIP-7702 authorization, or None if it is invalid whatever that account's state."""
    if authorization.chain_id not in (0, state.environment.chain_id) or authorization.nonce >= UINT64_END - 1:
        return None
    try:
        return authorization.authority()
    except InvalidTransaction:
        return None


def _apply_authorization(state: BlockState, authorization: Authorization) -> int:
    """Install one EIP-7702 delegation, or skip it if it is invalid. Return the gas refund."""
    authority = valid_authority(state, authorization)
    if authority is None:
        return 0
    state.mark_address_warm(authority)
    record = state.record(authority)
    nonce, balance, code = record or EMPTY_RECORD
    if (code is not NO_CODE and code.delegate is None) or nonce != authorization.nonce:
        return 0
    cleared = authorization.address == ZERO_ADDRESS
    delegation = NO_CODE if cleared else Code.from_bytes(DELEGATION_PREFIX + authorization.address)
    state.write(authority, (nonce + 1, balance, delegation))
    return AUTHORIZATION_REFUND_GAS if record is not None else 0


def _charged_gas(tx: Transaction, result: EvmResult, refund: int, isthmus: bool) -> int:
    """Return the gas used after refunds (EIP-3529), but at least the EIP-7623 floor."""
    used = tx.gas_limit - result.gas_left
    if refund or result.refund:
        used -= min(refund + result.refund, used // REFUND_DIVISOR)
    return tx.floor_gas if isthmus and used < tx.floor_gas else used


def _unrefunded_gas(tx: Transaction, result: EvmResult, isthmus: bool) -> int:
    """Return the gas used before refunds, but at least the EIP-7623 floor."""
    used = tx.gas_limit - result.gas_left
    return tx.floor_gas if isthmus and used < tx.floor_gas else used


def _delete_dead_accounts(state: BlockState, result: EvmResult) -> None:
    """Remove self-destructed accounts (EIP-6780) and touched empty ones (EIP-161)."""
    for address in result.destroyed and set(result.destroyed):
        state.delete_account(address)
    state.delete_empty()


def _build_outcome(
    result: EvmResult,
    contract: bytes | None,
    gas_used: int,
    price: int,
    data_fee: int,
    deposit_nonce: int | None = None,
) -> TransactionOutcome:
    success = result.error is None
    return TransactionOutcome(
        success, gas_used, result.logs, result.output, result.error, contract, price, data_fee, deposit_nonce
    )
