"""geth's prestateTracer: the original values of the accounts and slots that a transaction accessed, or its diff."""

from typing import Any

import msgspec
import orjson

from flashblocks.execution.block.fees import BASE_FEE_VAULT
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.accesses import instruction_access
from flashblocks.execution.evm.opcode_failure import OpcodeFailure
from flashblocks.execution.evm.traced_frame import TRACE_ACCESSES, TracedFrame, Tracer
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode, minimal_bytes
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state.block_state import BlockState
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.journal import EMPTY_RECORD, AccountRecord
from flashblocks.wire.hexadecimal import data, quantity

ACCOUNT_SIZE_BYTES = 250  # JSON size of an account, excluding its code
SLOT_SIZE_BYTES = 140


class PrestateConfig(msgspec.Struct, frozen=True):
    """Which fields the prestate tracer reports, and whether it reports a diff."""

    diff: bool = False
    code: bool = True
    storage: bool = True
    empty: bool = False


class PrestateTracer(Tracer):
    """A tracer that records each account and slot on first access, when it still has its original value."""

    revm_details = TRACE_ACCESSES

    def __init__(self, config: PrestateConfig, budget: TraceSizeBudget) -> None:
        self._config = config
        self._budget = budget
        self._accounts: dict[bytes, AccountRecord] = {}
        self._slots: dict[bytes, dict[int, int]] = {}
        self._created: set[bytes] = set()
        self._destroyed: set[bytes] = set()
        self._recorded_in_step: list[tuple[dict[Any, Any], Any]] = []

    def on_tx_start(self, state: BlockState, tx: Transaction) -> None:
        """Record the accounts always involved: sender, recipient, op-geth's two fee recipients, authorities."""
        self._state = state
        to = tx.to
        if to is None:
            to = keccak256(encode([tx.sender, minimal_bytes(state.get_nonce(tx.sender))]))[12:]
            self._created.add(to)
        self._record_delegate(to)
        for account in (tx.sender, to, state.coinbase, BASE_FEE_VAULT):
            self._record_account(account)
        for authorization in tx.authorization_list:
            try:
                self._record_account(authorization.authority())
            except InvalidTransaction:
                pass  # an invalid authorization has no effect

    def _record_account(self, account: bytes) -> None:
        if account in self._accounts:
            return
        record = self._state.record(account) or EMPTY_RECORD
        self._budget.consume(ACCOUNT_SIZE_BYTES + (2 * len(record[2].raw) if self._config.code else 0))
        self._accounts[account] = record
        self._recorded_in_step.append((self._accounts, account))

    def _record_delegate(self, account: bytes) -> None:
        """Record the account to which `account` delegates its code, if any (EIP-7702)."""
        delegate = self._state.code_of(account).delegate if self._state.environment.rules.isthmus else None
        if delegate is not None:
            self._record_account(delegate)

    def on_access(self, kind: int, account: bytes, slot: int = 0) -> None:
        """Record a slot or an account. A new contract is still empty here, except for any prior balance."""
        if kind == op.SLOAD:
            self._record_slot(account, slot)
        elif kind == op.SELFDESTRUCT:
            if account in self._created:
                self._destroyed.add(account)
        else:
            self._record_account(account)
            if kind == op.CALL:
                self._record_delegate(account)
            elif kind == op.CREATE:
                self._created.add(account)

    def on_enter(self, kind: int, sender: bytes, to: bytes, data: bytes, gas: int, value: int | None) -> None:
        """Track the interpreter's creations and self-destructs."""
        if kind in (op.CREATE, op.CREATE2) and to:
            self.on_access(op.CREATE, to)
        elif kind == op.SELFDESTRUCT:
            self.on_access(op.SELFDESTRUCT, sender)

    def on_step(self, frame: TracedFrame, pc: int, opcode: int) -> None:
        """Record the account or slot that the interpreter's instruction is about to access."""
        self._recorded_in_step.clear()
        if access := instruction_access(opcode, frame.stack_words, frame.msg.storage_address):
            self.on_access(*access)

    def _record_slot(self, account: bytes, slot: int) -> None:
        slots = self._slots.setdefault(account, {})
        if self._config.storage and slot not in slots:
            self._budget.consume(SLOT_SIZE_BYTES)
            slots[slot] = self._state.get_storage(account, slot)
            self._recorded_in_step.append((slots, slot))

    def on_step_end(self, frame: TracedFrame, opcode: int, cost: int, failure: OpcodeFailure | None) -> None:
        """Discard what was recorded for an instruction that failed before it started."""
        if failure is not None and not failure.started:
            for container, key in self._recorded_in_step:
                del container[key]
            self._recorded_in_step.clear()

    def result(self) -> orjson.Fragment:
        """Return the prestate by address or, in diff mode, `pre` and `post`, as encoded JSON."""
        encoded = msgspec.json.encode(self._diff_json() if self._config.diff else self._prestate_json())
        self._budget.settle(len(encoded))
        return orjson.Fragment(encoded)

    def _prestate_json(self) -> dict[str, Any]:
        return {
            data(account): self._account_json(record, self._slots.get(account, {}))
            for account, record in self._accounts.items()
            if self._config.empty or record != EMPTY_RECORD
        }

    def _account_json(self, record: AccountRecord, slots: dict[int, int]) -> dict[str, Any]:
        nonce, balance, code = record
        fields: dict[str, Any] = {"balance": quantity(balance)}
        if code is not NO_CODE:
            fields |= self._code_json(code)
        if nonce:
            fields["nonce"] = nonce
        if slots:
            fields["storage"] = {_word(slot): _word(value) for slot, value in slots.items()}
        return fields

    def _code_json(self, code: Code) -> dict[str, Any]:
        fields = {"codeHash": data(code.hash)}
        return {**fields, "code": data(code.raw)} if self._config.code else fields

    def _diff_json(self) -> dict[str, Any]:
        before: dict[str, Any] = {}
        after: dict[str, Any] = {}
        for account, old in self._accounts.items():
            slots = self._slots.get(account, {})
            new = self._state.record(account) or EMPTY_RECORD
            changed = {slot: self._state.get_storage(account, slot) for slot in slots}
            changed = {slot: value for slot, value in changed.items() if value != slots[slot]}
            if account not in self._destroyed:
                if new == old and not changed:
                    continue
                after[data(account)] = self._changes_json(old, new, changed)
                slots = {slot: slots[slot] for slot in changed if slots[slot]}
            if old != EMPTY_RECORD:
                before[data(account)] = self._account_json(old, slots)
        return {"post": after, "pre": before}

    def _changes_json(self, old: AccountRecord, new: AccountRecord, slots: dict[int, int]) -> dict[str, Any]:
        fields: dict[str, Any] = {}
        if new[1] != old[1]:
            fields["balance"] = quantity(new[1])
        if new[0] != old[0] and new[0]:
            fields["nonce"] = new[0]
        if new[2] is not old[2]:
            fields |= self._code_json(new[2])
        written = {_word(slot): _word(value) for slot, value in slots.items() if value}
        return {**fields, "storage": written} if written else fields


def _word(value: int) -> str:
    return f"0x{value:064x}"
