"""Everything that the conductors of a simulated cluster have committed, including what rewinds have discarded since.

The final chain cannot tell whether a response was right when it was given. This record can.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

from flashblocks.chaos.checking.checker import DISCARDED_BLOCK, Violation
from flashblocks.chaos.history import (
    HistoryEvent,
    ObservedBlock,
    PendingRead,
    RewindAnnounced,
    TransactionPreconfirmed,
)
from flashblocks.chaos.simulation.network import Network
from flashblocks.chaos.simulation.observer import to_seen_event
from flashblocks.conductor.override import OverrideState
from flashblocks.conductor.proposals import appended_frame
from flashblocks.conductor.publishing import frames_from
from flashblocks.replicated_state.commands import (
    BlockSealed,
    ChainRewound,
    EpochClaimed,
    FlashblockAppended,
    StateChange,
)
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.wire.frames import FlashblockFrame, RewindFrame
from flashblocks.wire.hexadecimal import data


class Commit(NamedTuple):
    """A flashblock with all transactions of its block so far, or with `block_hash` the seal of a block."""

    at: float
    epoch: int
    number: int
    transactions: tuple[str, ...]
    block_hash: str = ""


class CommitLog:
    """Records the commits, and the rewinds that each rpc-node has received.

    Args:
        blocks: The blocks that any execution client has stored, by hash.
    """

    def __init__(self, network: Network, history: list[HistoryEvent], blocks: Mapping[str, ObservedBlock]) -> None:
        self.rewinds: list[Commit] = []
        """The committed rewinds. The `number` of a rewind is that of its target block."""
        self._network = network
        self._history = history
        self._blocks = blocks
        # An override and a quorum may commit at the same time, and in the same epoch.
        self._commits: dict[tuple[int, bytes, int | None], Commit] = {}  # by epoch, digest or block hash, and index
        self._flashblocks: dict[tuple[bytes, int], tuple[str, ...]] = {}  # the newest, by payload id and index
        self._received: dict[object, int] = {}  # the newest rewind's epoch, by process
        self._rejoin_epochs: set[int] = set()  # of the rewinds that a group proposed to rejoin after an override
        self._first_epochs: dict[int, int] = {}  # by era
        self._repeating_epochs: set[int] = set()  # of an override's rewinds that the quorum has committed again

    def watch_conductor(self, conductor: Any) -> None:
        """Record what a new conductor process commits, also without a quorum."""
        handle = conductor.control.on_state_change

        def record_and_handle(change: StateChange, replayed: bool) -> None:
            if isinstance(change, EpochClaimed) and conductor.state_selector.override_active:
                self._record_uncommitted_log(conductor.state_selector.standalone)
            self._record(change)
            handle(change, replayed)

        conductor.control.on_state_change = record_and_handle

    def watch_rpc_node(self, name: str, node: Any) -> None:
        """Record the rewinds that a new rpc-node process receives."""
        machine = node.driver.machine
        machine.on_rewind = partial(self._on_rewind, name, machine.on_rewind)

    def epoch_received_by(self, process: object) -> int:
        """Return the epoch of the newest rewind that an rpc-node's process has received, or 0."""
        return self._received.get(process, 0)

    def last_rewind_at(self, epoch: int) -> float:
        """Return when the last rewind up to this epoch was first committed, or 0."""
        rewinds = (each for each in self.rewinds if each.epoch not in self._repeating_epochs)
        return max((each.at for each in rewinds if each.epoch <= epoch), default=0.0)

    def _on_rewind(self, name: str, handle: Callable[..., Any], now: float, rewind: RewindFrame) -> Any:
        first_epoch = self._first_epochs.setdefault(rewind.era, rewind.epoch)
        if first_epoch < rewind.epoch and rewind.epoch in self._rejoin_epochs:
            self._repeating_epochs.add(rewind.epoch)
        process = self._network.slots[name].process
        if rewind.epoch > self.epoch_received_by(process):
            self._received[process] = rewind.epoch
            self._history.append(RewindAnnounced(self._network.clock.now, name, rewind.epoch, rewind.number))
        return handle(now, rewind)

    def _record(self, change: StateChange) -> None:
        if isinstance(change, ChainRewound) and all(change.epoch != each.epoch for each in self.rewinds):
            self.rewinds.append(Commit(self._network.clock.now, change.epoch, change.number, ()))
            proposer = self._network.slots[f"{change.node}/conductor"].component
            if proposer is not None and proposer.control.core.override.state is OverrideState.REJOINING:
                self._rejoin_epochs.add(change.epoch)
        elif isinstance(change, BlockSealed):
            self._record_seal(change.epoch, change.number, change.block_hash)
        elif isinstance(change, FlashblockAppended):
            self._record_flashblock(appended_frame(change))

    def _record_uncommitted_log(self, standalone: StandaloneStateMachine) -> None:
        """Record the entries with which an override begins. They cause no state change."""
        for frame in frames_from(standalone.state, standalone.base_number + 1, 0):
            self._record_flashblock(frame)
        for block in standalone.state.sealed_since(standalone.base_number) or ():
            self._record_seal(block.epoch, block.number, block.block_hash)

    def _record_seal(self, epoch: int, number: int, block_hash: bytes) -> None:
        seal = Commit(self._network.clock.now, epoch, number, (), data(block_hash))
        self._commits.setdefault((epoch, block_hash, None), seal)

    def _record_flashblock(self, frame: FlashblockFrame) -> None:
        now = self._network.clock.now
        if (key := (frame.epoch, frame.digest, frame.index)) not in self._commits:
            before = self._flashblocks.get((frame.payload_id, frame.index - 1), ())
            transactions = before + to_seen_event(now, "", frame, False).transactions
            self._flashblocks[frame.payload_id, frame.index] = transactions
            self._commits[key] = Commit(now, frame.epoch, frame.number, transactions)

    def commits(self) -> Iterator[Commit]:
        """Yield the flashblocks and the seals, oldest first."""
        for commit in self._commits.values():
            block = self._blocks.get(commit.block_hash)
            yield commit if block is None else commit._replace(transactions=block.transactions)

    def repeated_transactions(self, commit: Commit) -> set[str]:
        """Return the transactions that this commit may repeat from an earlier block with the same number.

        When a group rejoins after an override, the quorum rewinds and commits the override's blocks again. Any other
        rewind is a revert, after which no transaction may return.
        """
        rewind_epoch = max((rewind.epoch for rewind in self.rewinds if rewind.epoch <= commit.epoch), default=0)
        if rewind_epoch not in self._rejoin_epochs:
            return set()
        replaced = (old for old in self.commits() if old.number == commit.number and old.epoch < rewind_epoch)
        return {tx_hash for old in replaced for tx_hash in old.transactions}

    def is_kept(self, commit: Commit, rewind_epoch: int) -> bool:
        """Return whether a commit has outlived the rewinds up to this epoch."""
        return not any(
            commit.epoch < each.epoch <= rewind_epoch and commit.number > each.number for each in self.rewinds
        )

    def violations(self) -> Iterator[Violation]:
        """Check that each response of an rpc-node came from a block that the rewinds it had received have kept."""
        by_number: dict[int, list[Commit]] = defaultdict(list)
        for commit in self.commits():
            by_number[commit.number].append(commit)

        def kept(response: PendingRead | TransactionPreconfirmed, number: int) -> Iterator[Commit]:
            return (each for each in by_number[number] if self.is_kept(each, response.rewind_epoch or 0))

        def has_pending(read: PendingRead, number: int) -> bool:
            return any(each.transactions == read.transactions for each in kept(read, number))

        for event in self._history:
            text = ""
            if isinstance(event, TransactionPreconfirmed):
                if not any(event.transaction in each.transactions for each in kept(event, event.number)):
                    text = f"{event.transaction} had a receipt in block {event.number}"
            elif not isinstance(event, PendingRead):
                continue
            elif event.latest and not any(each.block_hash == event.latest_hash for each in kept(event, event.latest)):
                text = f"{event.source} returned {event.latest_hash} as the latest block, {event.latest}"
            elif event.transactions and event.number and not has_pending(event, event.number):
                text = f"{event.source} returned {len(event.transactions)} pending transactions of block {event.number}"
            if text:
                cause = f"which the chain lacks as of the rewind of epoch {event.rewind_epoch}"
                yield Violation(DISCARDED_BLOCK, f"at {event.at:.3f} s {text}, {cause}")
