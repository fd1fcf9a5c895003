"""Publish flashblocks: append them to the open block and stream them to the builder's subscribers."""

import time

from flashblocks.actors.builder.candidates import Candidate
from flashblocks.actors.builder.metrics import observe_with_gauge, record_flashblock, record_trigger
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.links.websocket.frame_server import FrameServer, Peer
from flashblocks.builder.actions import PublishAction
from flashblocks.builder.flashblock_builder import BuiltFlashblock
from flashblocks.rollup_boost.health import HEALTHY
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import CandidateFrame, FlashblockFrame, HealthFrame, build_frame

BUSY_FRAME = HealthFrame(HEALTHY, "a transaction needs longer than a flashblock", stream_idle=True)


class FlashblockPublisher:
    """Publishes the flashblocks of one payload at a time, and tracks which flashblocks that payload consists of."""

    def __init__(self, live: LiveChain, stream: FrameServer, metrics: UpstreamMetrics) -> None:
        self.published: list[FlashblockFrame] = []
        """The payload's frames that were published here and not replaced by another builder's."""
        self._block_hashes: dict[int, bytes] = {}  # the block hash after each index, whichever builder made it
        self._live = live
        self._stream = stream
        self._metrics = metrics

    def start_payload(self, followed: list[Flashblock]) -> None:
        """Switch to another payload, of which the flashblocks in `followed` already exist."""
        self.published = []
        self._block_hashes = {flashblock.index: flashblock.diff.block_hash for flashblock in followed}

    def has(self, flashblock: Flashblock) -> bool:
        """Return whether the payload already contains exactly this flashblock."""
        return self._block_hashes.get(flashblock.index) == flashblock.diff.block_hash

    def replace_from(self, foreign: Flashblock) -> None:
        """Record another builder's flashblock, which replaces those at its index and after it."""
        self._block_hashes = {index: known for index, known in self._block_hashes.items() if index < foreign.index}
        self._block_hashes[foreign.index] = foreign.diff.block_hash
        self.published = [frame for frame in self.published if frame.index < foreign.index]

    def missing_from(self, block_hash: bytes) -> int | None:
        """Return how many of the payload's flashblocks a sealed block lacks, or None if it is not made of them."""
        indexes = [index for index, known in self._block_hashes.items() if known == block_hash]
        return max(self._block_hashes) - max(indexes) if indexes else None

    def published_in(self, block_hash: bytes) -> list[FlashblockFrame]:
        """Return the frames published here that a sealed block consists of, or none if it is not made of them."""
        last = max((index for index, known in self._block_hashes.items() if known == block_hash), default=-1)
        return [frame for frame in self.published if frame.index <= last]

    def adopt(self, built: BuiltFlashblock) -> bool:
        """Append a flashblock to the executor's open block without streaming it. Return whether it was the next one."""
        flashblock = built.flashblock
        executor = self._live.executor
        known = executor.followed_block(flashblock.payload_id)
        if flashblock.index != (0 if known is None else known.last_index + 1):
            return False  # already adopted (no_tx_pool), or the chain has passed this block and pruned it
        if flashblock.base is not None and executor.header_and_state(flashblock.base.parent_hash) is None:
            return False  # a rewind has discarded the parent
        executor.adopt(
            flashblock.payload_id, flashblock, built.assembled, built.working, transactions=built.transactions
        )
        self._block_hashes[flashblock.index] = flashblock.diff.block_hash
        return True

    def publish(self, candidate: Candidate, parent_hash: bytes, action: PublishAction) -> None:
        """Adopt a candidate and stream it, unless the executor no longer expects it."""
        assert candidate.built.flashblock.index == action.index
        began = time.perf_counter()
        built = candidate.built
        if not self.adopt(built):
            return
        flashblock = built.flashblock
        hashes = [transaction.hash for transaction in built.transactions]
        frame = self._to_traced_frame(candidate, parent_hash, hashes)
        observe_with_gauge(self._metrics, "state_transition_merge_duration", time.perf_counter() - began)
        self._stream.publish(frame)
        self.published.append(frame)
        is_full = candidate.builder is not None and candidate.builder.packer.is_full
        self._live.build_trace.on_published(
            flashblock.payload_id, flashblock.number, action.index, hashes, time.time(), is_full=is_full
        )
        self._record(candidate, action)

    def replay_to(self, peer: Peer) -> None:
        """Send a new binary-frame subscriber the open block's flashblocks that it has missed."""
        if peer.frames:
            for frame in self.published:
                self._stream.send(peer, frame)

    def announce_candidate(self, frame: CandidateFrame) -> None:
        """Tell rollup-boost which transactions the next flashblock has so far."""
        for peer in self._stream.peers:
            if peer.frames:
                self._stream.send(peer, frame)

    def announce_busy(self) -> None:
        """Notify rollup-boost that the next flashblock is late because of a long-running transaction."""
        for peer in self._stream.peers:
            if peer.frames:
                self._stream.send(peer, BUSY_FRAME)

    def _to_traced_frame(self, candidate: Candidate, parent_hash: bytes, hashes: list[bytes]) -> FlashblockFrame:
        flashblock = candidate.built.flashblock
        ended_s = candidate.assembled_s
        began_s = ended_s - candidate.took_s
        quiet = flashblock.whole and not any(transaction.is_signed for transaction in candidate.built.transactions)
        trace = self._live.build_trace.on_built(
            flashblock.payload_id, flashblock.number, flashblock.index, began_s, ended_s, hashes, quiet=quiet
        )
        return build_frame(
            flashblock, candidate.body, parent_hash, traceparent=trace, is_dev_chain=self._live.is_dev_chain
        )

    def _record(self, candidate: Candidate, action: PublishAction) -> None:
        """Record the metrics of a published flashblock, and log it and the transactions that its build dropped."""
        metrics = self._metrics
        log = self._live.log
        built = candidate.built
        metrics.count("messages_sent_count")
        metrics.count("fanout_no_subscribers", 0 if self._stream.peers else 1)
        metrics.observe("flashblock_byte_size_histogram", len(candidate.body))
        metrics.observe("flashblock_num_tx_histogram", len(built.transactions))
        if candidate.builder is not None:
            record_flashblock(metrics, built, candidate.builder.executor.stats, candidate.took_s, candidate.execution_s)
            record_trigger(metrics, action)
            for dropped, reason in candidate.builder.packer.dropped:
                log.info("transaction dropped", tx="0x" + dropped.hash.hex(), reason=reason)
        log.debug(
            "flashblock",
            number=built.flashblock.number,
            index=action.index,
            transactions=len(built.transactions),
            late_ms=round(action.late_s * 1000, 1),
        )
