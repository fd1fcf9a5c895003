"""The execution of one flashblock's transactions, which can begin before the flashblock is complete."""

from collections.abc import Iterator, Mapping, Sequence

from flashblocks.execution.block.claimed_results import RejectedFlashblock
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.chain.execution_result import should_share_run
from flashblocks.execution.chain.followed_block import FlashblockStep
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.state.fork_import import is_import_deposit


class FlashblockRun:
    """An open block with the transactions of one flashblock so far. `previous` is None at index 0."""

    def __init__(self, previous: FlashblockStep | None, block: OpenBlock) -> None:
        self.previous = previous
        self.block = block
        self.first_position = block.transaction_count
        self.transactions: list[Transaction] = []
        self.evm_runs: dict[int, bytes] = {}  # see `ExecutionResult`

    def leads_to(self, previous: FlashblockStep | None, raws: Sequence[bytes]) -> bool:
        """Return whether this run is the beginning of these transactions after `previous`."""
        executed = [tx.raw for tx in self.transactions]
        return previous is self.previous and list(raws[: len(executed)]) == executed

    def extend(self, transactions: Sequence[Transaction], shared_runs: Mapping[int, bytes]) -> Iterator[int | None]:
        """Execute those of the flashblock's transactions that are new, and yield the gas limit before each.

        Raises RejectedFlashblock if one cannot be included.
        """
        block = self.block
        for position in range(len(self.transactions), len(transactions)):
            tx = transactions[position]
            if tx.is_deposit and self.previous and not (block.state.base.is_forked and is_import_deposit(tx)):
                raise RejectedFlashblock(f"tx {position}: deposits are only allowed at index 0")
            known = shared_runs.get(position)
            yield tx.gas_limit if known is None else None
            try:
                receipt = block.append(tx, precomputed=known)
            except InvalidTransaction as error:
                raise RejectedFlashblock(f"could not apply tx {position} [0x{tx.hash.hex()}]: {error}") from error
            self.transactions.append(tx)
            result = block.last_revm_result
            if result is not None and should_share_run(receipt.gas_used, result, self.evm_runs):
                self.evm_runs[position] = result
