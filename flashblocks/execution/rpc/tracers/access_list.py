"""geth's access list tracer: the accounts and slots that instructions name, even instructions that fail."""

from eth.exceptions import VMError

from flashblocks.execution.block.transact import created_address, precompile_addresses, valid_authority
from flashblocks.execution.errors import geth_error_text
from flashblocks.execution.evm import opcodes as op
from flashblocks.execution.evm.accesses import instruction_access
from flashblocks.execution.evm.revm_trace import InstructionFailed
from flashblocks.execution.evm.traced_frame import TRACE_ACCESSES, TRACE_SUBCALLS, TRACE_TOP_CALL, TracedFrame, Tracer
from flashblocks.execution.primitives.transaction import AccessList, Transaction
from flashblocks.execution.state.block_state import BlockState


class AccessListTracer(Tracer):
    """A tracer that extends the transaction's own access list.

    The sender, the recipient, the precompiles and the authorities are warm anyway, and are listed only for their slots.

    Attributes:
        error: geth's message if the transaction's code failed.
    """

    revm_details = TRACE_ACCESSES | TRACE_TOP_CALL | TRACE_SUBCALLS  # only the calls have the failed instructions

    def __init__(self) -> None:
        self.error: str | None = None
        self._slots: dict[bytes, set[int]] = {}
        self._contracts: list[bytes] = []  # whose storage each running call uses

    def on_tx_start(self, state: BlockState, tx: Transaction) -> None:
        """Note the addresses that are warm anyway, and the transaction's list."""
        recipient = tx.to or created_address(tx, state.get_nonce(tx.sender))
        authorities = (valid_authority(state, authorization) for authorization in tx.authorization_list)
        self._warm = {tx.sender, recipient, *authorities, *precompile_addresses(state.environment.rules)}
        for address, slots in tx.access_list:
            self._slots.setdefault(address, set()).update(slots)

    def on_access(self, kind: int, account: bytes, slot: int = 0) -> None:
        """Record a slot or an account. Creating a contract does not list it."""
        if kind != op.CREATE:
            slots = self._slots.setdefault(account, set())
            if kind == op.SLOAD:
                slots.add(slot)

    def on_enter(self, kind: int, sender: bytes, to: bytes, data: bytes, gas: int, value: int | None) -> None:
        """Note whose storage the call uses."""
        self._contracts.append(sender if kind in (op.DELEGATECALL, op.CALLCODE) else to)

    def on_exit(self, gas_used: int, output: bytes, error: VMError | None) -> None:
        """Record the access of an instruction that failed in revm, for example for lack of gas for a cold slot."""
        contract = self._contracts.pop()
        if error is not None and not self._contracts:
            self.error = geth_error_text(error)
        if isinstance(error, InstructionFailed):
            self._record_instruction(error.step.opcode, error.step.stack_words, contract)

    def on_step(self, frame: TracedFrame, pc: int, opcode: int) -> None:
        """Record the access of the interpreter's next instruction."""
        self._record_instruction(opcode, frame.stack_words, frame.msg.storage_address)

    def _record_instruction(self, opcode: int, stack: list[int], contract: bytes) -> None:
        if access := instruction_access(opcode, stack, contract):
            self.on_access(*access)

    def result(self) -> AccessList:
        """Return the access list, sorted by address and by slot."""
        entries = sorted(self._slots.items())
        return tuple(
            (address, tuple(sorted(slots))) for address, slots in entries if slots or address not in self._warm
        )
