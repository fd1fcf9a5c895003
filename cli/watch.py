"""``flashblocks watch``: print the public stream, one line per flashblock."""

import argparse
import asyncio
import shutil
import sys
import time
from contextlib import aclosing
from http import HTTPStatus

import msgspec
from websockets.exceptions import InvalidStatus

from flashblocks.actors.component.urls import url_argument
from flashblocks.actors.links.websocket.stream_check import NotAStream
from flashblocks.cli.discovery import add_name_option, find_cluster, is_url, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.cli.stream import SeenEvent, SeenFlashblock, SeenGap, SeenRewind, follow_stream

REASON_CHARACTERS_MAX = 300
KINDS = {SeenFlashblock: "flashblock", SeenGap: "gap", SeenRewind: "rewind"}
LINE_CELLS = 110


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks watch`` to *parser*."""
    add_name_option(parser)
    parser.add_argument(
        "--url",
        type=url_argument,
        action="append",
        help="WebSocket URL of a stream to watch; repeat to add fallbacks (default: the running cluster's proxies)",
    )
    parser.add_argument(
        "--count", type=int, default=0, metavar="N", help="exit after this many flashblocks; 0 means never"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object per flashblock, gap or rewind")


def run(options: argparse.Namespace) -> int:
    """Print flashblocks until interrupted or ``--count`` is reached."""
    if not all(is_url(url, ("ws", "wss")) for url in options.url or ()):
        raise CommandError("--url: expected a WebSocket URL, such as ws://127.0.0.1:8550/ws", 2)
    urls = options.url or load_endpoints(find_cluster(options.name)).stream
    asyncio.run(_watch(urls, options.count, options.json))
    return 0


async def _watch(urls: list[str], count: int, as_json: bool) -> None:
    seen = 0
    last_at: float | None = None
    failures = 0  # since the last event
    bad_requests = 0

    def on_error(error: Exception) -> None:
        nonlocal failures, bad_requests
        if isinstance(error, NotAStream) and not seen:
            raise CommandError(f"--url: {error}", 2)
        failures += 1
        if isinstance(error, InvalidStatus) and error.response.status_code == HTTPStatus.BAD_REQUEST:
            bad_requests += 1
            if not seen and bad_requests == failures == len(urls):
                reason = " ".join(error.response.body.decode(errors="replace").split())[:REASON_CHARACTERS_MAX]
                raise CommandError(f"the stream rejects the URL with HTTP 400: {reason}", 2)
        if failures == len(urls) + 1:
            print_notice(f"cannot connect to the stream ({str(error) or 'timeout'}); still trying")

    async with aclosing(follow_stream(urls, on_error)) as events:
        async for event in events:
            failures = 0
            if as_json:
                kind = KINDS[type(event)]
                print_json({"kind": kind, **_as_dict(event)}, indented=False)
            else:
                is_narrow = sys.stdout.isatty() and shutil.get_terminal_size().columns < LINE_CELLS
                print_line(format_event(event, last_at, is_narrow=is_narrow))
            if isinstance(event, SeenFlashblock):
                last_at = event.at
                seen += 1
                if seen == count:
                    return


def _as_dict(event: SeenEvent) -> dict[str, object]:
    return dict(msgspec.structs.asdict(event))


def format_event(event: SeenEvent, last_at: float | None, *, is_narrow: bool = False) -> str:
    """Format a stream event as one line. *last_at* is the arrival time of the previous flashblock.

    A narrow line omits the size and the hash, and fits 80 columns.
    """
    clock = time.strftime("%H:%M:%S", time.localtime(event.at)) + f".{int(event.at * 1000) % 1000:03d}"
    if isinstance(event, SeenGap):
        return f"{clock}  block {event.number:>7}  GAP: {event.index_from}…{event.index_to} cannot be provided"
    if isinstance(event, SeenRewind):
        return f"{clock}  block {event.number:>7}  REWIND: later blocks were discarded: {event.reason}"
    since = f"+{(event.at - last_at) * 1000:.0f} ms" if last_at is not None else ""
    place = "single  " if event.whole else f"index {event.index:>2}"
    text = (
        f"{clock}  block {event.number:>7}  {place}  epoch {event.epoch or '–':>3}  "
        f"{event.transactions:>4} tx  {event.gas_used / 1e6:>7.2f} Mgas"
    )
    if is_narrow:
        return f"{text} {since:>8}"
    return (
        f"{text}  {event.size_bytes / 1000:>7.1f} kB  "
        f"{event.block_hash[:12] + '…' if event.block_hash else 'no hash':<13}  {since:>9}"
    )
