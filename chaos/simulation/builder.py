"""Simulated builder: the real build job and schedule (`flashblocks.builder`) on top of the fake EVM.

The wiring mirrors the real builder's flashblock source. A built flashblock is published at its trigger time and becomes
the base of the next one; a different flashblock committed at the same index replaces it.
"""

from __future__ import annotations

from flashblocks.builder.actions import (
    BuildBaseFlashblockAction,
    BuildFlashblockAction,
    CancelJobAction,
    PublishAction,
    ScheduleTickAction,
)
from flashblocks.builder.core import BuilderCore
from flashblocks.builder.events import (
    BuildFailedEvent,
    CandidateBuiltEvent,
    Event,
    FlashblockCommittedEvent,
    GetPayloadEvent,
    PayloadAttributesEvent,
    TickEvent,
)
from flashblocks.builder.schedule import FlashblockTiming
from flashblocks.chaos.simulation.blocks import (
    Block,
    assemble_envelope,
    build_flashblock,
    encode_flashblock,
    header_from_attributes,
    with_wrong_root,
)
from flashblocks.chaos.simulation.execution import (
    TRANSACTIONS_PER_FLASHBLOCK_MAX,
    ChainDisk,
    ExecutedFlashblock,
    FollowedBlock,
    SimulatedExecutionClient,
)
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Connection, Network
from flashblocks.wire.engine import UNKNOWN_PAYLOAD, Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.jsonrpc import RpcError

BUILD_S_MIN = 0.002
BUILD_S_SPREAD = 0.010


class SimulatedBuilder(SimulatedExecutionClient):
    """A simulated execution client that builds payloads as a sequence of flashblocks."""

    resumes = True
    """Whether a job continues after the flashblocks already followed. A mutant sets False to restart at index 0."""
    publishes_wrong_roots = False
    """Whether the builder publishes state roots that differ from its execution result."""

    def __init__(
        self,
        network: Network,
        process: Process,
        disk: ChainDisk,
        peers: list[str],
        timing: FlashblockTiming,
        clock_skew: list[float],
    ) -> None:
        super().__init__(network, process, disk, peers)
        self.job = BuilderCore(timing)
        self._skew = clock_skew
        self._subscribers: list[Connection] = []
        self._published: list[FlashblockFrame] = []
        self._parent: Block | None = None
        self._attributes: PayloadAttributes | None = None
        self._ready: tuple[FollowedBlock, ExecutedFlashblock, FlashblockFrame] | None = None
        self._hashes_by_index: dict[int, bytes] = {}
        self._opening: FollowedBlock | None = None
        self._build_generation = self._wake_generation = 0

    def _now(self) -> float:
        return self.process.clock.now + self._skew[0]

    # Payload building

    def begin_payload(self, identifier: bytes, parent: Block, attributes: PayloadAttributes) -> None:
        """Start a build job, continuing after any flashblocks of this payload that were already followed."""
        followed = self.followed.get(identifier)
        last = None if followed is None or not followed.steps else len(followed.steps) - 1
        if self.job.payload_id != identifier:
            self._parent = parent
            self._attributes = attributes
            self._published = []
            steps = [] if followed is None else followed.steps
            self._hashes_by_index = {step.flashblock.index: step.flashblock.diff.block_hash for step in steps}
        if not self.resumes:
            last = None
            self.followed.pop(identifier, None)
        self._dispatch(
            PayloadAttributesEvent(
                identifier, attributes.time_s, attributes.no_tx_pool, last, attributes.is_single_flashblock
            )
        )

    def get_payload(self, identifier: bytes) -> Envelope:
        """Handle engine_getPayload: end the job and return the published flashblocks as the block."""
        self._dispatch(GetPayloadEvent(identifier))
        followed = self.followed.get(identifier)
        if followed is None or not followed.steps:
            raise RpcError(UNKNOWN_PAYLOAD, "Unknown payload")
        return assemble_envelope([step.flashblock for step in followed.steps])

    def on_applied(self, flashblock: Flashblock) -> None:
        """Handle a committed flashblock. If it differs from the local one, continue building on top of it."""
        block_hash = flashblock.diff.block_hash
        if flashblock.payload_id != self.job.payload_id or self._hashes_by_index.get(flashblock.index) == block_hash:
            return
        self._hashes_by_index = {
            index: known_hash for index, known_hash in self._hashes_by_index.items() if index < flashblock.index
        }
        self._hashes_by_index[flashblock.index] = block_hash
        self._published = [frame for frame in self._published if frame.index < flashblock.index]
        self._dispatch(FlashblockCommittedEvent(flashblock.payload_id, flashblock.index, foreign=True))

    def on_head(self) -> None:
        """End the job if the head has reached the height of the block being built."""
        if self._parent is not None and self.head.number == self._parent.number + 1 and self.job.payload_id:
            self._dispatch(GetPayloadEvent(self.job.payload_id))

    # Flashblock stream

    def on_peer(self, peer: Connection, start: object) -> None:
        """Add a subscriber and replay the open block's flashblocks to it."""
        self._subscribers.append(peer)
        for frame in self._published:
            peer.to_client(frame)

    def on_peer_lost(self, peer: Connection) -> None:
        """Remove a disconnected subscriber."""
        if peer in self._subscribers:
            self._subscribers.remove(peer)

    def on_peer_frame(self, peer: Connection, message: object) -> None:
        """Ignore the message; subscribers send nothing to a builder."""

    # Job events and actions

    def _dispatch(self, event: Event) -> None:
        for action in self.job.step(event, self._now()):
            match action:
                case BuildBaseFlashblockAction():
                    self._build_opening(action)
                case BuildFlashblockAction():
                    self._schedule_candidates(action)
                case PublishAction():
                    self._publish()
                case ScheduleTickAction(at_s):
                    self._wake_generation += 1
                    self.process.after(max(0.0, at_s - self._now()), self._tick, self._wake_generation)
                case CancelJobAction():
                    self._build_generation += 1
                    self._ready = None
        self.job.check_invariants()

    def _tick(self, wake: int) -> None:
        if wake == self._wake_generation:
            self._dispatch(TickEvent())

    def _build_opening(self, opening: BuildBaseFlashblockAction) -> None:
        assert self._parent is not None and self._attributes is not None
        attributes = self._attributes
        parent = self._parent
        state = self.execute(parent.state, attributes.transactions)
        header = header_from_attributes(parent.number + 1, parent.hash, attributes)
        flashblock = build_flashblock(
            header, opening.payload_id, 0, state, len(attributes.transactions), attributes.transactions
        )
        followed = FollowedBlock(opening.payload_id, header, parent.state)
        self._opening = followed
        self._ready = (
            followed,
            ExecutedFlashblock(flashblock, state, committed=False),
            encode_flashblock(flashblock, parent.hash),
        )
        if attributes.no_tx_pool:
            self._adopt(self._ready)
        self._dispatch(CandidateBuiltEvent(opening.payload_id, 0))

    def _schedule_candidates(self, build: BuildFlashblockAction) -> None:
        """Schedule a first candidate flashblock soon and a final one shortly before the trigger time."""
        self._build_generation += 1
        self._ready = None
        followed = self.followed.get(build.payload_id) if build.index else self._opening
        if followed is None or len(followed.steps) != build.index:
            self._dispatch(BuildFailedEvent(build.payload_id, build.index))
            return
        duration_s = BUILD_S_MIN + BUILD_S_SPREAD * self.process.clock.draw()
        late_s = build.due_s - self._now() - duration_s
        self.process.after(duration_s, self._build_candidate, build, followed, self._build_generation)
        if late_s > duration_s:
            self.process.after(late_s, self._build_candidate, build, followed, self._build_generation)

    def _build_candidate(self, build: BuildFlashblockAction, followed: FollowedBlock, number: int) -> None:
        if number != self._build_generation:
            return
        chosen = self.pool.best(followed.state, TRANSACTIONS_PER_FLASHBLOCK_MAX)
        if not build.index:  # single-flashblock block: index 0 holds the deposits and the user transactions
            assert self._attributes is not None
            chosen = [*self._attributes.transactions, *chosen]
        state = self.execute(followed.state, chosen)
        transaction_count = followed.transactions + len(chosen)
        flashblock = build_flashblock(followed.header, build.payload_id, build.index, state, transaction_count, chosen)
        frame = encode_flashblock(flashblock, followed.header.parent_hash)
        self._ready = (followed, ExecutedFlashblock(flashblock, state, committed=False), frame)
        self._dispatch(CandidateBuiltEvent(build.payload_id, build.index))

    def _publish(self) -> None:
        ready = self._ready
        self._ready = None
        assert ready is not None, "publish was requested before a flashblock was built"
        if not self._adopt(ready):
            return
        frame = with_wrong_root(ready[2]) if self.publishes_wrong_roots else ready[2]
        self._published.append(frame)
        for peer in self._subscribers:
            peer.to_client(frame)

    def _adopt(self, ready: tuple[FollowedBlock, ExecutedFlashblock, FlashblockFrame]) -> bool:
        followed, step, _ = ready
        known = self.followed.get(followed.payload_id)
        if known is not None and len(known.steps) > step.flashblock.index:
            return False
        target = followed if known is None else known
        assert len(target.steps) == step.flashblock.index, "adopted flashblocks must have consecutive indices"
        self.store_flashblock(target, step)
        self._hashes_by_index[step.flashblock.index] = step.flashblock.diff.block_hash
        return True
