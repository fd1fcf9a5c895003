"""The conductor's tracing: turns state changes and leadership changes into spans."""

import time
from collections import deque
from collections.abc import Callable
from statistics import median
from typing import Any

import msgspec

from flashblocks.actors.component.chain_files import read_chain_id
from flashblocks.actors.component.fault_times import read_fault_times
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.raft.leader_loss import LeaderLoss
from flashblocks.raft.node import RaftNode
from flashblocks.replicated_state import commands
from flashblocks.tracing import names
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import parse_frame_context, parse_traceparent, root_context
from flashblocks.tracing.failover_spans import Detection, FailoverTrace, Gap
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.stages import StageRecorder
from flashblocks.wire.base_time import is_muted_empty_block
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.engine import ExecutionPayload
from flashblocks.wire.frames import FlashblockFrame

PENDING_PROPOSALS_MAX = 1024
CLOCK_SAMPLES = 15
"""The median of this many readings, one per flashblock, hides those that a stall has distorted."""
CLOCK_ERRORS_MS = {names.CLOCK_OFFSET_MS: 10, names.CLOCK_SPREAD_MS: 50}
"""Smaller values are not recorded."""


class ConductorTrace:
    """Record the spans of one conductor. All methods run on the event loop."""

    def __init__(
        self,
        raft: RaftNode,
        stages: StageRecorder,
        node: str,
        genesis_path: str,
        block_time_s: float,
        monotonic: Callable[[], float],
        log: Logger,
    ) -> None:
        self.stages = stages
        chain_id = read_chain_id(genesis_path)
        self.blocks = BlockTrace(self.stages, chain_id, node, block_time_s)
        self.last_imported = (0, 0.0)
        """Number of the newest block that the local op-node accepted from this conductor, and when it did."""
        self.failover = FailoverTrace(
            self.stages,
            chain_id,
            node,
            lambda: time.time() - monotonic(),
            read_fault_times,
            on_finished=lambda summary: log.info("failover over", **summary),
        )
        self.monotonic = monotonic
        self._raft = raft
        self._node = node
        self._clock_samples_s = {name: deque[float](maxlen=CLOCK_SAMPLES) for name in CLOCK_ERRORS_MS}
        self._proposed_at = BoundedDict[tuple[int, int], float](PENDING_PROPOSALS_MAX)  # some never get an outcome

    def on_state_change(self, change: commands.StateChange, replayed: bool) -> None:
        """Record the block and failover spans for a live state change."""
        if replayed:
            return
        now = time.time()
        if isinstance(change, commands.FlashblockAppended):
            self.blocks.on_block_started(change.number, now)
            context = parse_frame_context(change.traceparent)
            if context is not None:
                self.blocks.on_builder_sampling(change.number, context.build.sampled)
            self._sample_clocks()
            self._on_committed(change, change.index)
        elif isinstance(change, commands.BlockSealed):
            block = self._raft.replicated_state.sealed_block(change.number)
            payload_id = None if block is None else block.payload_id
            self.blocks.on_sealed(change.number, change.node, payload_id, change.block_hash, change.epoch, now)
            if change.fallback:  # subscribers do not see the seal of a streamed block, so it does not end their gap
                self._on_committed(change, 0)
        elif isinstance(change, commands.EpochClaimed | commands.ChainRewound) and change.node == self._node:
            self.failover.on_local_claim(change.epoch, self.monotonic())

    def _sample_clocks(self) -> None:
        if self.stages.tracer.enabled and (offsets := self._raft.clock_offsets()) is not None:
            self._clock_samples_s[names.CLOCK_OFFSET_MS].append(offsets.wall)
            self._clock_samples_s[names.CLOCK_SPREAD_MS].append(self._raft.clock_spread_s())

    def _clock_attributes(self) -> dict[str, int]:
        found = {name: round(1000 * median(samples)) for name, samples in self._clock_samples_s.items() if samples}
        return {name: value_ms for name, value_ms in found.items() if abs(value_ms) >= CLOCK_ERRORS_MS[name]}

    def _on_committed(self, change: commands.FlashblockAppended | commands.BlockSealed, index: int) -> None:
        # An old leader's entry that its successor commits does not end the gap.
        if change.node in (self._node, self._raft.leader() or change.node):
            committed_at = self.monotonic() - self._raft.latency_s(change.node)  # a follower learns of it that late
            self.failover.on_committed(change.node, change.epoch, change.number, index, committed_at)

    def on_leadership(self, leading: bool, term: int) -> None:
        """Record that this node gained or lost Raft leadership."""
        self.failover.on_leadership_changed(leading, self.monotonic())

    def on_override_started(self) -> None:
        """Record that an operator made this node lead without a quorum."""
        self.failover.on_leadership_changed(True, self.monotonic(), overrides=True)

    def on_leader_loss(self, term: int, loss: LeaderLoss | None) -> None:
        """Record why the leader of `term` ended or, with None, that it leads."""
        detection = None
        if loss is not None:
            detection = Detection(loss.cause.value, loss.component, loss.reason, self.monotonic(), loss.cut_off_s)
        self.failover.on_leader_status(term, detection)

    def encode_gap(self) -> Any:
        """Return the failover in progress as JSON for a peer, or None. Its times are relative to now."""
        gap = self.failover.gap
        return None if gap is None else msgspec.to_builtins(gap.shifted(-self.monotonic()))

    def on_peer_gap(self, encoded: Any) -> None:
        """Record a peer's `encode_gap`. Raises ValueError if it is malformed."""
        if encoded is not None:
            self.failover.on_peer_gap(msgspec.convert(encoded, Gap).shifted(self.monotonic()))

    def on_proposed(self, frame: FlashblockFrame) -> None:
        """Record when a validated flashblock was proposed."""
        now = time.time()
        self.blocks.on_block_started(frame.number, now)
        self._proposed_at[frame.key] = now

    def on_rejected(self, frame: FlashblockFrame, reason: str) -> None:
        """Record a failed commit span for a rejected flashblock."""
        proposed_at = self._proposed_at.pop(frame.key, None)
        if proposed_at is not None:
            self.stages.record_frame(frame, names.COMMIT, time.time() - proposed_at, reason)

    def on_published(self, frame: FlashblockFrame, committed: float, ended: float) -> None:
        """Record the commit and publish spans of a flashblock, given the Unix times at which each ended."""
        proposed_at = self._proposed_at.pop(frame.key, None)
        more = {names.EPOCH: frame.epoch}
        if proposed_at is not None:
            clocks = self._clock_attributes()
            self.stages.record_frame(
                frame, names.COMMIT, committed - proposed_at, ended=committed, extra={**more, **clocks}
            )
        self.stages.record_frame(frame, names.PUBLISH, ended - committed, ended=ended, extra=dict(more))

    def on_seal_requested(self, number: int, slot_start: float) -> None:
        """Record the op-node's request to seal a block; the call's trace context identifies the block's trace."""
        caller = parse_traceparent(CALLER.get().traceparent)
        self.blocks.on_seal_requested(number, None if caller is None else root_context(caller), slot_start, time.time())

    def on_imported(self, number: int) -> None:
        """Record that the local op-node imported this block."""
        self.last_imported = (number, time.time())
        self.blocks.on_imported(*self.last_imported)

    def headers(self, payload_id: bytes | None, payload: ExecutionPayload) -> dict[str, str] | None:
        """Return the trace headers for an RPC call about this payload."""
        if payload_id is None:
            return None
        root = self.blocks.payload_root(payload_id)
        if is_muted_empty_block(payload.block_number, payload.transactions):
            root = root._replace(sampled=False)
        return {"traceparent": root.traceparent}
