"""Re-execute a block's transactions, or run a call, with a tracer attached."""

from collections.abc import Callable, Sequence
from typing import Any

from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import ExecutionError, OutOfTime
from flashblocks.execution.evm.traced_frame import TRACED_FRAMES, Tracer
from flashblocks.execution.primitives.header import Header
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.calls import as_transaction, call
from flashblocks.execution.rpc.tracers.options import TracerFactory
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state.block_state import BlockHashes, BlockState, Environment
from flashblocks.execution.state.world import WorldState


class TransactionTimeout(ExecutionError):
    """One traced transaction ran for longer than the caller allows."""


def trace_block(
    block: OpenBlock,
    transactions: Sequence[Transaction],
    create_tracer: TracerFactory,
    budget: TraceSizeBudget,
    *,
    first: int = 0,
    deadline: float,
    clock: Callable[[], float],
    timeout_s: float | None = None,
) -> list[Any]:
    """Trace `transactions` from index `first` on; the earlier ones run untraced.

    `block` must be the block that contains them, freshly opened.

    Raises:
        OutOfTime: If `deadline` passes, which bounds all the work.
        TransactionTimeout: If a traced transaction takes longer than `timeout_s`. As in op-geth, each has that long.
        TraceTooLarge: If the traces together exceed `budget`.
    """
    traces = []
    logs = 0
    for position, tx in enumerate(transactions):
        now = clock()
        if now >= deadline:  # a short transaction never reads the clock
            raise OutOfTime("execution deadline passed")
        tx_deadline = deadline
        tracer = create_tracer(budget, logs) if position >= first else None
        if tracer is not None:
            if timeout_s is not None:
                tx_deadline = min(deadline, now + timeout_s)
            block.state.frame_classes = TRACED_FRAMES
            block.state.tracer = tracer
            tracer.on_tx_start(block.state, tx)
        try:
            receipt = block.append(tx, deadline=tx_deadline, clock=clock)
        except OutOfTime:
            if tx_deadline < deadline:
                raise TransactionTimeout(f"transaction {position} timed out") from None
            raise
        logs += len(receipt.logs)
        if tracer is not None:
            tracer.on_tx_end(receipt.gas_used, receipt.status == 1)
            traces.append(tracer.result())
    return traces


def trace_call(
    spec: ChainSpec,
    header: Header,
    state: WorldState,
    create_tracer: TracerFactory,
    budget: TraceSizeBudget,
    *,
    gas: int,
    gas_price: int = 0,
    overrides: Any = None,
    block_hashes: BlockHashes | None = None,
    deadline: float | None = None,
    clock: Callable[[], float] | None = None,
    **message: Any,
) -> Any:
    """Trace a call (arguments as for `calls.call`). Raises TraceTooLarge and the same errors as `call`."""
    tracer = create_tracer(budget, 0)
    tx = as_transaction(message, gas)
    result = call(
        spec,
        header,
        state,
        gas=gas,
        gas_price=gas_price,
        overrides=overrides,
        block_hashes=block_hashes,
        deadline=deadline,
        clock=clock,
        journal=lambda base, environment: TracedState(base, environment, tracer, tx),
        **message,
    )
    tracer.on_tx_end(result.gas_used, result.error is None)
    return tracer.result()


class TracedState(BlockState):
    """A block state that traces its single call, starting after the caller's overrides are applied."""

    def __init__(self, base: WorldState, environment: Environment, tracer: Tracer, tx: Transaction) -> None:
        super().__init__(base, environment)
        self.frame_classes = TRACED_FRAMES
        self.tracer = tracer
        self._tx = tx

    def begin_transaction(self, warm: frozenset[bytes]) -> None:
        """Begin the transaction and notify the tracer."""
        super().begin_transaction(warm)
        self.tracer.on_tx_start(self, self._tx)
