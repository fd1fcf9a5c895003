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
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from functools import partial
from urllib.parse import urlencode, urlsplit

import msgspec
from websockets.asyncio.client import ClientConnection
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidProxyStatus, InvalidStatus

from flashblocks.actors.links.backoff import Backoff
from flashblocks.actors.links.websocket.dial import connect_websocket
from flashblocks.actors.links.websocket.frame_client import RETRY_FIRST_S
from flashblocks.actors.links.websocket.frame_server import OFFERED_SUBPROTOCOLS
from flashblocks.actors.links.websocket.stream_check import NotAStream
from flashblocks.actors.links.websocket.stream_sources import Progress, StreamSources
from flashblocks.proxy_choice import UnusableProxy
from flashblocks.websocket_proxy.actions import Action, AnnounceGapAction, DeliverAction, RestartAction, RewindAction
from flashblocks.websocket_proxy.conversion import event_from_foreign, event_from_frame
from flashblocks.websocket_proxy.events import FlashblockEvent
from flashblocks.websocket_proxy.filters import has_filter, with_progress
from flashblocks.websocket_proxy.ordering import StreamMerger
from flashblocks.wire.external_stream import ExternalFlashblock, ExternalStreamDecoder
from flashblocks.wire.flashblock import Flashblock, FlashblockReceipt, decode_body
from flashblocks.wire.frames import AnnounceGapFrame, FlashblockFrame, RewindFrame, decode_frame
from flashblocks.wire.hexadecimal import WireError, to_bytes
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.pasted import normalize_hex
from flashblocks.wire.sizes import JSON_BYTES_MAX

RETRY_MAX_S = 0.5
LOOKBACK_BLOCKS = 2
"""Blocks before the open one that `preconfirmed` searches, in case the transaction is already included."""
SEARCH_OLDER_AFTER_S = 0.5
"""When `preconfirmed` searches the older blocks too. Two blocks can be a moment, if they are mined on demand."""
OLDEST_POSITION = (0, 0)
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
) -> AsyncGenerator[Flashblock]:
    """Yield every flashblock once and in order, reconnecting as needed.

    A consumer that is slower than the stream misses nothing that the server still retains. While the server is down or
    at its connection limit (HTTP 429), the client keeps retrying. If the URL has a filter, only the gaps that the
    server announces are reported.

    Args:
        url: WebSocket URL of the stream, or those of several proxies, to resume at another if one fails or stalls.
        from_: The (block number, index) to start at; by default index 0 of the open block.
        on_gap: Called with (block number, first index, last index) for flashblocks that the server no longer has.
        on_rewind: Called with (block number, reason) when the chain is rewound or restored from a backup, or a quorum
            replaces an override's blocks. All later blocks are discarded, and their heights are streamed again.

    Raises:
        StreamRefused: If the server rejects the client permanently, for example for an invalid key or path, or serves
            JSON-RPC instead of a stream.
        ValueError: If a URL is not a WebSocket URL.
    """
    loop = asyncio.get_running_loop()
    ordering = StreamMerger(start=from_)
    ordering.on_upstream_up(0, False)
    backoff = Backoff(RETRY_FIRST_S, RETRY_MAX_S)
    dial = partial(connect_websocket, subprotocols=OFFERED_SUBPROTOCOLS, max_size=JSON_BYTES_MAX)
    urls = [with_progress(each) for each in ([url] if isinstance(url, str) else url)]
    sources = StreamSources(urls, dial, lambda: Progress(ordering.next_position, ordering.lineage.rewind_epoch))
    for next_url in sources:
        started_at = loop.time()
        try:
            async with (
                dial(_resume_url(next_url, ordering)) as connection,
                aclosing(sources.read(connection)) as messages,
            ):
                reader = _MessageReader(connection, ordering, on_gap, on_rewind, is_filtered=has_filter(next_url))
                async for message in messages:
                    for flashblock in reader.read(message, loop.time()):
                        yield flashblock
                    if reader.must_resume:
                        break
        except NotAStream as error:
            if not ordering.counters.delivered:  # later, it may be a load balancer's maintenance page
                raise StreamRefused(error.status, str(error)) from None
        except UnusableProxy:
            raise
        except (InvalidStatus, InvalidProxyStatus) as error:
            status = error.response.status_code
            has_worked = isinstance(error, InvalidProxyStatus) and ordering.counters.delivered
            if 400 <= status < 500 and status not in (408, 429) and not has_worked:
                raise StreamRefused(status, error.response.body.decode(errors="replace") or str(error)) from None
        except OSError, TimeoutError, InvalidHandshake, ConnectionClosed, EOFError:
            pass
        await asyncio.sleep(backoff.next_delay_s(loop.time() - started_at))


async def preconfirmed(
    url: str, tx_hash: bytes | str, timeout_s: float = 30.0, *, lookback_blocks: int = LOOKBACK_BLOCKS
) -> Preconfirmation:
    """Wait until a transaction appears in the stream, and return its position.

    The transaction may be sent first. The search begins `lookback_blocks` before the open block, and soon extends to
    all that the server retains.

    Raises:
        TimeoutError: If the transaction does not appear within `timeout_s`.
    """
    wanted = to_bytes(normalize_hex(tx_hash), 32, "tx_hash") if isinstance(tx_hash, str) else tx_hash
    async with asyncio.timeout(timeout_s):
        start = OLDEST_POSITION
        if not has_filter(url):  # a filtered stream is short, and may have nothing of the open block
            async with aclosing(stream(url)) as flashblocks:
                start = (max(0, (await anext(flashblocks)).number - lookback_blocks), 0)
        searches = [asyncio.create_task(_search(url, wanted, start))]
        try:
            if start != OLDEST_POSITION and not (await asyncio.wait(searches, timeout=SEARCH_OLDER_AFTER_S))[0]:
                searches.append(asyncio.create_task(_search(url, wanted, OLDEST_POSITION, end=start)))
            for search in asyncio.as_completed(searches):
                if (found := await search) is not None:
                    return found
        finally:
            for task in searches:
                task.cancel()
            await asyncio.gather(*searches, return_exceptions=True)
    raise AssertionError("stream() ended unexpectedly")


async def _search(
    url: str, wanted: bytes, start: tuple[int, int], end: tuple[int, int] | None = None
) -> Preconfirmation | None:
    """Search the stream for a transaction from `start` on. Return None if the stream reaches `end` without it."""
    async with aclosing(stream(url, start)) as flashblocks:
        async for flashblock in flashblocks:
            found = _find_preconfirmation(flashblock, wanted)
            if found is not None or (end is not None and (flashblock.number, flashblock.index) >= end):
                return found
    return None


def _find_preconfirmation(flashblock: Flashblock, wanted: bytes) -> Preconfirmation | None:
    receipt = flashblock.metadata.receipts.get(wanted)
    if receipt is None and all(keccak256(raw) != wanted for raw in flashblock.diff.transactions):
        return None
    return Preconfirmation(wanted, flashblock.number, flashblock.index, receipt)


def _resume_url(url: str, ordering: StreamMerger) -> str:
    start = ordering.resume_position
    if start is not None:
        parameters = {"from": f"{start[0]}.{start[1]}"}
        if ordering.counters.delivered:  # the caller's own start position refers to the current chain
            parameters["rewind_epoch"] = str(ordering.lineage.rewind_epoch)
        separator = "&" if urlsplit(url).query else "?"
        url = f"{url}{separator}{urlencode(parameters)}"
    return url


class _MessageReader:
    """Decodes one connection's messages, binary frames or third-party JSON, and feeds them to the shared ordering."""

    def __init__(
        self,
        connection: ClientConnection,
        ordering: StreamMerger,
        on_gap: GapCallback | None,
        on_rewind: Callable[[int, str], None] | None,
        *,
        is_filtered: bool,
    ) -> None:
        self._is_filtered = is_filtered  # positions are then not consecutive, so only the server knows of a gap
        self._speaks_frames = connection.subprotocol in OFFERED_SUBPROTOCOLS
        self._foreign = ExternalStreamDecoder()
        self._ordering = ordering
        self._on_gap = on_gap
        self._on_rewind = on_rewind
        self.must_resume = False
        """Whether the ordering has gone further back than the server announced, so that it needs a new connection."""

    def read(self, message: str | bytes, now: float) -> list[Flashblock]:
        try:
            arrival = self._decode(message)
        except WireError:
            return []  # the skipped index is later reported as a gap
        flashblocks: list[Flashblock] = []
        for action in self._apply_ordering(arrival, now):
            if isinstance(action, DeliverAction):
                item: FlashblockFrame | ExternalFlashblock = action.arrival.item
                if self._is_filtered and isinstance(item, FlashblockFrame) and not item.body:
                    continue  # it only advances the position
                try:
                    flashblocks.append(
                        item.flashblock if isinstance(item, ExternalFlashblock) else decode_body(item.body)
                    )
                except WireError:
                    self._report_gap(action.arrival.number, action.arrival.index, action.arrival.index)
            elif isinstance(action, AnnounceGapAction) and not self._is_filtered:
                self._report_gap(action.number, action.index_from, action.index_to)
            elif isinstance(action, RestartAction) and self._on_rewind is not None:
                self._on_rewind(action.number - 1, RESTART_REASON)
        return flashblocks

    def _apply_ordering(self, arrival: FlashblockEvent | RewindFrame | None, now: float) -> list[Action]:
        if arrival is None:
            return []
        ordering = self._ordering
        position = ordering.next_position
        actions = (
            ordering.on_rewind(arrival, now)
            if isinstance(arrival, RewindFrame)
            else ordering.on_flashblock(arrival, now)
        )
        # An earlier rewind may have discarded all remembered flashblocks, and this one may go further back.
        is_affected = ordering.counters.delivered and (ordering.last is not None or ordering.next_position != position)
        for rewind in (action.rewind for action in actions if isinstance(action, RewindAction)):
            self.must_resume = rewind != arrival
            if is_affected and self._on_rewind is not None:
                self._on_rewind(rewind.number, rewind.reason)
        return actions

    def _decode(self, message: str | bytes) -> FlashblockEvent | RewindFrame | None:
        if not self._speaks_frames or isinstance(message, str):
            return event_from_foreign(0, self._foreign.read(message)) if message else None
        frame = decode_frame(message)
        if isinstance(frame, FlashblockFrame):
            return event_from_frame(0, frame)
        if isinstance(frame, RewindFrame):
            return frame
        if isinstance(frame, AnnounceGapFrame) and (self._is_filtered or self._ordering.last is None):
            self._report_gap(frame.number, frame.index_from, frame.index_to)
        return None  # the ordering detects later gaps from the flashblock positions

    def _report_gap(self, number: int, index_from: int, index_to: int) -> None:
        if self._on_gap is not None:
            self._on_gap(number, index_from, index_to)
