"""The conductor's spans: the root and seal spans of blocks, and the failover that made it the leader."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import PROPAGATION_S
from flashblocks.tracing.context import TraceContext, block_root, failover_root
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import StageRecorder
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS

BLOCKS_TRACKED_MAX = 16
COMMIT_NOTIFICATION_LAG_S = 0.25
"""How late the event loop may learn of a commit. A disconnect earlier than that belongs to a previous leader."""
TRANSFER_S_MAX = 5.0
"""A claim that follows later than this after a transfer belongs to a different failover."""
SETTLE_S = 1.0
"""Time after which every group has imported a sealed block and reported it."""


class _SealedBlock(msgspec.Struct):
    """A sealed block whose root span has not been recorded yet."""

    root: TraceContext
    started: float
    ended: float
    attributes: dict[str, Attribute]


class BlockTrace:
    """Records the root span of each block's trace.

    Every conductor tracks every block, but only the conductor that seals the next block records the root (or a later
    block, if blocks are shorter than SETTLE_S). So the root exists even if the block's leader died, and it ends when
    the last group reports its import (`on_imported`).
    """

    def __init__(self, stages: StageRecorder, chain_id: int, node: str, block_time_s: float = 2.0) -> None:
        self._stages = stages
        self._chain_id = chain_id
        self._node = node
        self._lag = max(1, math.ceil(SETTLE_S / block_time_s))
        self._start_times: OrderedDict[int, float] = OrderedDict()
        self._builder_sampled: OrderedDict[int, bool] = OrderedDict()
        self._unrecorded: OrderedDict[int, _SealedBlock] = OrderedDict()
        self._sealing: tuple[int, TraceContext | None, float] | None = None
        self._last_seal: tuple[int, float] = (-1, 0.0)

    def payload_root(self, payload_id: bytes) -> TraceContext:
        """Return the root context of a payload's trace, with the sampling decision applied."""
        return self._stages.tracer.apply_sampler(block_root(self._chain_id, payload_id))

    def on_block_started(self, number: int, at: float) -> None:
        """Record the start of block `number` when it is first seen. Later calls for the same block are ignored."""
        if number not in self._start_times:
            if at - self._last_seal[1] < SETTLE_S:
                self.on_imported(number - 1, at)  # the leader must have imported the parent to start this block
            before, sealed_at = self._last_seal
            self._start_times[number] = min(at, sealed_at) if number == before + 1 and at - sealed_at < SETTLE_S else at
            if len(self._start_times) > BLOCKS_TRACKED_MAX:
                self._start_times.popitem(last=False)

    def on_builder_sampling(self, number: int, sampled: bool) -> None:
        """Record the builder's sampling decision for a flashblock. It overrides the sampler for the entire block.

        The builder always samples after a leadership change, and skips most empty 200 ms blocks.
        """
        self._builder_sampled[number] = self._builder_sampled.get(number, False) or sampled
        if len(self._builder_sampled) > BLOCKS_TRACKED_MAX:
            self._builder_sampled.popitem(last=False)

    def on_seal_requested(self, number: int, root: TraceContext | None, slot_start: float, now: float) -> None:
        """Record that op-node requested a seal. `root` is the trace context of its call."""
        self._sealing = (number, root, now)
        start = max(slot_start, self._last_seal[1])
        self._start_times[number] = min(self._start_times.get(number, now), max(start, 0.0) or now)

    def on_sealed(
        self, number: int, node: str, payload_id: bytes | None, block_hash: bytes, epoch: int, now: float
    ) -> None:
        """Record that a block was sealed by `node`, which may be any conductor."""
        self._record_root(number - self._lag, node == self._node)
        started = self._start_times.pop(number, now)
        request = self._sealing if self._sealing is not None and self._sealing[0] == number else None
        root = self.payload_root(payload_id) if payload_id is not None else request[1] if request is not None else None
        self._last_seal = number, now
        if root is None:
            return
        sampled = self._builder_sampled.get(number, root.sampled)
        if sampled or number % BLOCKS_IN_TWO_SECONDS:
            root = root._replace(sampled=sampled)
        attributes: dict[str, Attribute] = {
            names.BLOCK_NUMBER: number,
            names.BLOCK_HASH: "0x" + block_hash.hex(),
            names.EPOCH: epoch,
            names.OUTCOME: "ok" if payload_id is not None else "fallback",
        }
        if payload_id is not None:
            attributes[names.PAYLOAD_ID] = "0x" + payload_id.hex()
        self._unrecorded[number] = _SealedBlock(root, started, now + PROPAGATION_S, attributes)
        if len(self._unrecorded) > BLOCKS_TRACKED_MAX:
            self._unrecorded.popitem(last=False)
        if node == self._node:
            seal_started = request[2] if request is not None else now
            self._stages.observe(names.SEAL, now - seal_started, root)
            self._stages.tracer.record_stage(root, names.SEAL, seal_started, now, attributes)
            if payload_id is None:  # no other conductor knows the trace of a fallback block
                self._record_root(number, True)

    def on_imported(self, number: int, at: float) -> None:
        """Record that a group imported the block at time `at`."""
        block = self._unrecorded.get(number)
        if block is not None:
            block.ended = max(block.ended, at)

    def _record_root(self, number: int, is_local: bool) -> None:
        block = self._unrecorded.pop(number, None)
        if block is not None and is_local:
            self._stages.tracer.record_root(block.root, names.BLOCK, block.started, block.ended, block.attributes)
            if block.root.sampled:
                self._stages.tracer.flush_in_background()  # if this process died now, no other would record the root


class FailoverTrace:
    """Records each failover as consecutive spans, from the viewpoint of the new leader's conductor."""

    def __init__(self, stages: StageRecorder, chain_id: int) -> None:
        self._stages = stages
        self._chain_id = chain_id
        self._last_commit: float | None = None
        self._detected: float | None = None
        self._elected: float | None = None
        self._claimed: tuple[int, float] | None = None
        self._starting: float | None = None
        self._resumed: float | None = None
        # Times of: last commit, transfer start, loss of leadership.
        self._transfer: tuple[float, float, float | None] | None = None
        self._leader = ""
        self._previous_leader = ""
        self.on_finished: Callable[[dict[str, Any]], None] = lambda summary: None
        """Called after each failover with its epoch, cause, trace id, total duration and step durations."""

    def on_transfer_started(self, now: float) -> None:
        """Record that this leader starts a leadership transfer, on request or because its group is unhealthy."""
        self._transfer = (self._last_commit if self._last_commit is not None else now, now, None)

    def on_remote_claim(self, epoch: int, now: float, node: str = "") -> None:
        """Record another node's claim, and add the spans of a preceding local transfer to that failover's trace."""
        lost = self._leader
        self._leader = node or self._leader
        transfer = self._transfer
        self._transfer = None
        if transfer is None:
            return
        last_commit, started, ended = transfer
        if ended is None or now - ended > TRANSFER_S_MAX:
            return  # the transfer failed, or was too long ago
        root = failover_root(self._chain_id, epoch)
        attributes: dict[str, Attribute] = {names.EPOCH: epoch, names.CAUSE: "transfer", names.OUTCOME: "ok"}
        attributes |= _leader_attributes(lost, node)
        for name, start, end in ((names.DETECT, last_commit, started), (names.LEADERSHIP_TRANSFER, started, ended)):
            self._stages.observe(name, end - start, root)
            self._stages.tracer.record_stage(root, name, start, end, attributes, instance=lost)

    def on_committed(self, is_local: bool, number: int, index: int, now: float, node: str = "") -> None:
        """Record a commit by `node`. The first local commit after a claim ends the failover."""
        self._leader = node or self._leader
        if is_local and self._claimed is not None:
            self._finish(number, index, now)
        self._last_commit = now

    def on_leadership_changed(self, leading: bool, noticed_at: float | None, now: float) -> None:
        """Record that this node gained or lost Raft leadership. `noticed_at` is when the old leader disconnected."""
        self._claimed = self._starting = self._resumed = None
        self._elected = now if leading else None
        if self._transfer is not None:
            self._transfer = None if leading else (*self._transfer[:2], now)
        last = self._last_commit
        is_relevant = noticed_at is not None and (last is None or noticed_at > last - COMMIT_NOTIFICATION_LAG_S)
        self._detected = noticed_at if is_relevant else None

    def on_local_claim(self, epoch: int, now: float, node: str = "") -> None:
        """Record that this node's claim was committed. `node` is this node's name."""
        self._previous_leader = self._leader
        self._leader = node
        if self._elected is not None:
            self._claimed = (epoch, now)

    def trace_id(self, epoch: int) -> str:
        """Return the hex trace id of the failover that ends in `epoch`, for logging."""
        return f"{failover_root(self._chain_id, epoch).trace_id:032x}"

    def on_sequencer_starting(self, now: float) -> None:
        """Record that the local sequencer is being started. Retries keep the first time."""
        if self._starting is None and self._claimed is not None:
            self._starting = now

    def on_sequencer_started(self, now: float) -> None:
        """Record that the local sequencer is running and in sync with the replicated state."""
        if self._resumed is None:
            self._resumed = now

    def _finish(self, number: int, index: int, now: float) -> None:
        assert self._claimed is not None and self._elected is not None
        epoch, claimed = self._claimed
        root = failover_root(self._chain_id, epoch)
        noticed = self._detected
        first = self._last_commit
        start = min(each for each in (first, noticed, self._elected) if each is not None)
        cause = "start" if first is None else "transfer" if noticed is None else "leader lost"
        attributes: dict[str, Attribute] = {
            names.EPOCH: epoch,
            names.CAUSE: cause,
            names.BLOCK_NUMBER: number,
            names.FLASHBLOCK_INDEX: index,
            names.OUTCOME: "ok",
        }
        attributes |= _leader_attributes(self._previous_leader, self._leader)
        starting = self._starting if self._starting is not None else claimed
        resumed = self._resumed if self._resumed is not None else starting
        steps: list[tuple[str, float, float]] = []
        if noticed is not None:  # in a transfer, the old leader records these steps
            steps = [(names.DETECT, start, noticed), (names.ELECT, noticed, self._elected)]
        steps += [
            (names.CLAIM, self._elected, claimed),
            (names.CATCH_UP, claimed, starting),
            (names.RESUME, starting, resumed),
            (names.FIRST_FLASHBLOCK, resumed, now),
        ]
        for name, started, ended in steps:
            self._stages.observe(name, ended - started, root)
            instance = self._previous_leader if name == names.DETECT else self._leader
            self._stages.tracer.record_stage(root, name, started, ended, attributes, instance=instance)
        self._stages.observe(names.FAILOVER, now - start, root)
        self._stages.tracer.record_root(root, names.FAILOVER, start, now, attributes)
        self._claimed = self._elected = self._starting = self._resumed = None
        took_ms = {name.removeprefix("failover "): round(1000 * (ended - started), 1) for name, started, ended in steps}
        self.on_finished(
            {
                "epoch": epoch,
                "cause": cause,
                "from": self._previous_leader,
                "to": self._leader,
                "block": number,
                "index": index,
                "took_ms": round(1000 * (now - start), 1),
                "steps_ms": took_ms,
                "trace_id": f"{root.trace_id:032x}",
            }
        )


def _leader_attributes(lost: str, new: str) -> dict[str, Attribute]:
    return {name: node for name, node in ((names.PREVIOUS_LEADER, lost), (names.NEW_LEADER, new)) if node}
