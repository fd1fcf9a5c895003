"""Client for applications: iterate over the flashblock stream across reconnects, or wait for one transaction.

Example::

    from contextlib import aclosing
    from flashblocks.client import preconfirmed, stream

    async with aclosing(stream("ws://127.0.0.1:8550/ws")) as flashblocks:
        async for flashblock in flashblocks:
            print(flashblock.number, flashblock.index)
    print(await preconfirmed("ws://127.0.0.1:8550/ws", tx_hash, timeout_s=5))
"""

import asyncio
import itertools
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from urllib.parse import urlencode, urlsplit

import msgspec
from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus

from flashblocks.actors.links.backoff import Backoff
from flashblocks.actors.links.websocket.dial import connect_websocket
from flashblocks.actors.links.websocket.frame_client import RETRY_FIRST_S
from flashblocks.actors.links.websocket.frame_server import OFFERED_SUBPROTOCOLS
from flashblocks.websocket_proxy.actions import Action, AnnounceGapAction, DeliverAction, RestartAction
from flashblocks.websocket_proxy.conversion import event_from_foreign, event_from_frame
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.ordering import StreamMerger
from flashblocks.wire.external_stream import ExternalFlashblock, ExternalStreamDecoder
from flashblocks.wire.flashblock import Flashblock, FlashblockReceipt, decode_body
from flashblocks.wire.frames import FRAME_SIZE_BYTES_MAX, AnnounceGapFrame, FlashblockFrame, RewindFrame, decode_frame
from flashblocks.wire.hexadecimal import WireError, to_bytes
from flashblocks.wire.keccak import keccak256

RETRY_MAX_S = 0.5
OPEN_TIMEOUT_S = 5.0
PING_INTERVAL_S = 2.0
PONG_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 1.0
LOOKBACK_BLOCKS = 2
"""Blocks before the open one that `preconfirmed` searches, in case the transaction is already included."""
RESTART_REASON = "the stream restarted on another chain; earlier blocks may differ too"

GapCallback = Callable[[int, int, int], None]


class StreamRefused(Exception):
    """The server permanently rejected the connection. `status` is the HTTP status code."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"HTTP {status}: {message}")
        self.status = status


class Preconfirmation(msgspec.Struct, frozen=True):
    """The flashblock that includes a transaction. `receipt` is None if the stream carries no receipts."""

    transaction_hash: bytes
    number: int
    index: int
    receipt: FlashblockReceipt | None


async def stream(
    url: str | Sequence[str],
    from_: tuple[int, int] | None = None,
    *,
    on_gap: GapCallback | None = None,
    on_rewind: Callable[[int, str], None] | None = None,
) -> AsyncGenerator[Flashblock, None]:
    """Yield every flashblock once and in order, reconnecting as needed.

    A consumer that is slower than the stream misses nothing that the server still retains. While the server is down or
    at its connection limit (HTTP 429), the client keeps retrying.

    Args:
        url: WebSocket URL of the stream, or those of several proxies, to resume at the next when one restarts.
        from_: The (block number, index) to start at; by default index 0 of the open block.
        on_gap: Called with (block number, first index, last index) for flashblocks that the server no longer has.
        on_rewind: Called with (block number, reason) when the chain is rewound or restored from a backup. All later
            blocks are discarded, and their heights are streamed again.

    Raises:
        StreamRefused: If the server rejects the client permanently, for example for an invalid key or path.
    """
    loop = asyncio.get_running_loop()
    ordering = StreamMerger(start=from_)
    ordering.on_upstream_up(0, False)
    backoff = Backoff(RETRY_FIRST_S, RETRY_MAX_S)
    for next_url in itertools.cycle([url] if isinstance(url, str) else url):
        started_at = loop.time()
        try:
            async with _connect(next_url, ordering) as connection:
                reader = _MessageReader(connection, ordering, on_gap, on_rewind)
                async for message in connection:
                    for flashblock in reader.read(message, loop.time()):
                        yield flashblock
        except InvalidStatus as error:
            status = error.response.status_code
            if 400 <= status < 500 and status != 429:
                raise StreamRefused(status, error.response.body.decode(errors="replace")) from None
        except (OSError, TimeoutError, InvalidHandshake, ConnectionClosed, EOFError):
            pass
        await asyncio.sleep(backoff.next_delay_s(loop.time() - started_at))


async def preconfirmed(
    url: str, tx_hash: bytes | str, timeout_s: float = 30.0, *, lookback_blocks: int = LOOKBACK_BLOCKS
) -> Preconfirmation:
    """Wait until a transaction appears in the stream, and return its position.

    The open block and the `lookback_blocks` before it are searched too, so the transaction may be sent first.

    Raises:
        TimeoutError: If the transaction does not appear within `timeout_s`.
    """
    wanted = to_bytes(tx_hash, 32, "tx_hash") if isinstance(tx_hash, str) else tx_hash
    async with asyncio.timeout(timeout_s):
        async with aclosing(stream(url)) as flashblocks:
            first = await anext(flashblocks)
        async with aclosing(stream(url, (max(0, first.number - lookback_blocks), 0))) as flashblocks:
            async for flashblock in flashblocks:
                found = _find_preconfirmation(flashblock, wanted)
                if found is not None:
                    return found
    raise AssertionError("stream() ended unexpectedly")


def _find_preconfirmation(flashblock: Flashblock, wanted: bytes) -> Preconfirmation | None:
    receipt = flashblock.metadata.receipts.get(wanted)
    if receipt is None and all(keccak256(raw) != wanted for raw in flashblock.diff.transactions):
        return None
    return Preconfirmation(wanted, flashblock.number, flashblock.index, receipt)


def _connect(url: str, ordering: StreamMerger) -> connect:
    start = ordering.next_position
    if start is not None:
        parameters = {"from": f"{start[0]}.{start[1]}"}
        if ordering.counters.delivered:  # the caller's own start position refers to the current chain
            parameters["rewind_epoch"] = str(ordering.rewind_epoch)
        separator = "&" if urlsplit(url).query else "?"
        url = f"{url}{separator}{urlencode(parameters)}"
    return connect_websocket(
        url,
        subprotocols=OFFERED_SUBPROTOCOLS,
        open_timeout=OPEN_TIMEOUT_S,
        ping_interval=PING_INTERVAL_S,
        ping_timeout=PONG_TIMEOUT_S,
        close_timeout=CLOSE_TIMEOUT_S,
        max_size=FRAME_SIZE_BYTES_MAX,
    )


class _MessageReader:
    """Decodes one connection's messages, binary frames or third-party JSON, and feeds them to the shared ordering."""

    def __init__(
        self,
        connection: ClientConnection,
        ordering: StreamMerger,
        on_gap: GapCallback | None,
        on_rewind: Callable[[int, str], None] | None,
    ) -> None:
        self._speaks_frames = connection.subprotocol in OFFERED_SUBPROTOCOLS
        self._foreign = ExternalStreamDecoder()
        self._ordering = ordering
        self._on_gap = on_gap
        self._on_rewind = on_rewind

    def read(self, message: str | bytes, now: float) -> list[Flashblock]:
        try:
            arrival = self._decode(message)
        except WireError:
            return []  # the skipped index is later reported as a gap
        flashblocks: list[Flashblock] = []
        for action in self._apply_ordering(arrival, now):
            if isinstance(action, DeliverAction):
                item: FlashblockFrame | ExternalFlashblock = action.arrival.item
                try:
                    flashblocks.append(
                        item.flashblock if isinstance(item, ExternalFlashblock) else decode_body(item.body)
                    )
                except WireError:
                    self._report_gap(action.arrival.number, action.arrival.index, action.arrival.index)
            elif isinstance(action, AnnounceGapAction):
                self._report_gap(action.number, action.index_from, action.index_to)
            elif isinstance(action, RestartAction) and self._on_rewind is not None:
                self._on_rewind(action.number - 1, RESTART_REASON)
        return flashblocks

    def _apply_ordering(self, arrival: FlashblockEvent | RewindFrame | None, now: float) -> list[Action]:
        if not isinstance(arrival, RewindFrame):
            return self._ordering.on_flashblock(arrival, now) if arrival is not None else []
        ordering = self._ordering
        position = ordering.next_position
        actions = ordering.on_rewind(arrival, now)
        # An earlier rewind may have discarded all remembered flashblocks, and this one may go further back.
        is_affected = ordering.counters.delivered and (ordering.last is not None or ordering.next_position != position)
        if actions and is_affected and self._on_rewind is not None:
            self._on_rewind(arrival.number, arrival.reason)
        return actions

    def _decode(self, message: str | bytes) -> FlashblockEvent | RewindFrame | None:
        if not self._speaks_frames or isinstance(message, str):
            return event_from_foreign(0, self._foreign.read(message)) if message else None
        frame = decode_frame(message)
        if isinstance(frame, FlashblockFrame):
            return event_from_frame(0, frame)
        if isinstance(frame, RewindFrame):
            return frame
        if isinstance(frame, AnnounceGapFrame) and self._ordering.last is None:
            self._report_gap(frame.number, frame.index_from, frame.index_to)
        return None  # the ordering detects later gaps from the flashblock positions

    def _report_gap(self, number: int, index_from: int, index_to: int) -> None:
        if self._on_gap is not None:
            self._on_gap(number, index_from, index_to)
