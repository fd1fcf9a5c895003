"""The conductor's spans: the root and seal spans of blocks."""

import math

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.builder_spans import PROPAGATION_S
from flashblocks.tracing.context import TraceContext, block_root
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import StageRecorder
from flashblocks.wire.base_time import BLOCKS_IN_TWO_SECONDS
from flashblocks.wire.bounded_dict import BoundedDict

FLUSH_INTERVAL_S_MIN = 0.15  # below the shortest block time; blocks on demand come faster, and a flush starts a thread
BLOCKS_TRACKED_MAX = 16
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
        self._block_time_s = block_time_s
        self._lag = max(1, math.ceil(SETTLE_S / block_time_s))
        self._start_times = BoundedDict[int, float](BLOCKS_TRACKED_MAX)
        self._builder_sampled = BoundedDict[int, bool](BLOCKS_TRACKED_MAX)
        self._unrecorded = BoundedDict[int, _SealedBlock](BLOCKS_TRACKED_MAX)
        self._sealing: tuple[int, TraceContext | None, float] | None = None
        self._last_seal: tuple[int, float] = (-1, 0.0)
        self._flushed_at = 0.0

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

    def on_builder_sampling(self, number: int, sampled: bool) -> None:
        """Record the builder's sampling decision for a flashblock. It overrides the sampler for the entire block.

        The builder always samples after a leadership change, and skips most empty 200 ms blocks.
        """
        self._builder_sampled[number] = self._builder_sampled.get(number, False) or sampled

    def on_seal_requested(self, number: int, root: TraceContext | None, slot_start: float, now: float) -> None:
        """Record that op-node requested a seal. `root` is the trace context of its call."""
        self._sealing = (number, root, now)
        # The slot of the first block after a start may have begun long before the cluster did.
        start = max(slot_start, self._last_seal[1] or now - self._block_time_s)
        self._start_times[number] = min(self._start_times.get(number, now), max(start, 0.0) or now)

    def on_sealed(
        self, number: int, node: str, payload_id: bytes | None, block_hash: bytes, epoch: int, now: float
    ) -> None:
        """Record that a block was sealed by `node`, which may be any conductor."""
        self._record_root(number - self._lag, node == self._node, now)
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
        if node == self._node:
            seal_started = request[2] if request is not None else now
            self._stages.observe(names.SEAL, now - seal_started, root)
            self._stages.tracer.record_stage(root, names.SEAL, seal_started, now, attributes)
            if payload_id is None:  # no other conductor knows the trace of a fallback block
                self._record_root(number, True, now)

    def on_imported(self, number: int, at: float) -> None:
        """Record that a group imported the block at time `at`."""
        block = self._unrecorded.get(number)
        if block is not None:
            block.ended = max(block.ended, at)

    def _record_root(self, number: int, is_local: bool, now: float) -> None:
        block = self._unrecorded.pop(number, None)
        if block is not None and is_local:
            self._stages.tracer.record_root(block.root, names.BLOCK, block.started, block.ended, block.attributes)
            if block.root.sampled and abs(now - self._flushed_at) >= FLUSH_INTERVAL_S_MIN:
                self._flushed_at = now
                self._stages.tracer.flush_in_background()  # if this process died now, no other would record the root
