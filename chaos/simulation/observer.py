"""A subscriber that records what every proxy and conductor of a simulated cluster streams, for the checker."""

from collections.abc import Callable
from functools import lru_cache, partial

from flashblocks.actors.links.stream_reader import ResumePosition
from flashblocks.actors.links.websocket.connections import Query
from flashblocks.chaos import history
from flashblocks.chaos.clients.receipts import published_results
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Network, ReconnectingLink
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, Frame, RewindFrame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256

EventRecorder = Callable[[history.HistoryEvent], None]

EDGE = "edge"

_decode = lru_cache(maxsize=64)(decode_body)  # every stream has the same flashblocks


def to_seen_event(at: float, source: str, frame: FlashblockFrame, edge: bool) -> history.FlashblockSeen:
    """Convert a flashblock frame to the history event that the checker needs."""
    flashblock = _decode(frame.body)
    hashes = [keccak256(raw) for raw in flashblock.diff.transactions]
    receipts_root, receipts = published_results(flashblock, hashes) if edge else ("", ())
    return history.FlashblockSeen(
        at,
        source,
        frame.number,
        frame.index,
        data(frame.payload_id),
        None if flashblock.base is None else data(frame.parent_hash),
        data(frame.block_hash),
        tuple(map(data, hashes)),
        frame.epoch,
        edge,
        receipts_root=receipts_root,
        receipts=receipts,
    )


class StreamObserver:
    """A subscriber that records the streams of every proxy (edge) and every conductor.

    It starts at the current position. After reconnecting to a proxy it resumes as the Python client does; each
    new connection to a conductor is recorded as a separate source.
    """

    def __init__(
        self, network: Network, process: Process, streams: list[tuple[str, bool]], record: EventRecorder
    ) -> None:
        self.network = network
        self.process = process
        self._streams = streams
        self._record = record
        self._connections: dict[str, int] = {}
        self._positions = {slot: ResumePosition() for slot, _ in streams}

    def start(self) -> None:
        """Subscribe to every stream."""
        for slot, edge in self._streams:
            note = partial(self._record_frame, slot, edge)
            change = partial(self._on_change, slot)
            ReconnectingLink(
                self.network,
                self.process,
                slot,
                note,
                change,
                partial(self._resume_query, slot) if edge else lambda: None,
            )

    def _resume_query(self, slot: str) -> Query | None:
        position = self._positions[slot]
        return None if position.next is None else Query("/ws", position.next, {}, position.rewind_epoch)

    def _on_change(self, slot: str, up: bool) -> None:
        if up:
            self._connections[slot] = self._connections.get(slot, 0) + 1

    def _record_frame(self, slot: str, edge: bool, frame: Frame) -> None:
        name = slot.partition(":")[0]
        source = name if edge else f"{name}#{self._connections[slot]}"
        self._positions[slot].advance(frame)
        if isinstance(frame, AnnounceGapFrame):
            gap = history.GapAnnounced(self.process.clock.now, source, frame.number, frame.index_from, frame.index_to)
            self._record(gap)
        elif isinstance(frame, RewindFrame):
            self._record(history.RewindAnnounced(self.process.clock.now, source, frame.epoch, frame.number))
        elif isinstance(frame, FlashblockFrame):
            self._record(to_seen_event(self.process.clock.now, source, frame, edge))
