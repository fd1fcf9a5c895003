"""Count the clients of a server that answer a ping. A pong proves that a link works in both directions."""

import asyncio
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager, suppress
from typing import Annotated

import msgspec

from flashblocks.wire.hexadecimal import WireError

TIMEOUT_S_MAX = 5.0
CLIENT_HEADER = "Flashblocks-Client"
"""Names the client in a handshake, so that its links count as one."""
PING_INGRESSES_METHOD = "flashblocks_pingIngresses"
"""On an execution client's Engine port: `Pings.count` of its transaction links."""
PROBE_POOL_METHOD = "flashblocks_probePool"
"""On rollup-boost's Engine port: the same for the client that builds, with that client's name."""

_PingParams = tuple[Annotated[float, msgspec.Meta(gt=0, le=TIMEOUT_S_MAX)], int | None]


def parse_ping_params(params: object) -> tuple[float, int | None]:
    """Return the parameters of either method, which are those of `Pings.count`. Raise WireError if they are invalid."""
    try:
        parsed: _PingParams = msgspec.convert(params, _PingParams)
    except msgspec.ValidationError as error:
        raise WireError(f"expected a timeout in seconds, and a count or null: {error}") from None
    return parsed


class Pings:
    """The authenticated links of one server."""

    def __init__(self) -> None:
        self._unread: set[Hashable] = set()
        self._links: dict[Hashable, tuple[Hashable, Callable[[], object]]] = {}
        self._waiting: dict[asyncio.Event, set[Hashable]] = {}  # the clients that each call has heard from

    def add(self, link: Hashable, client: Hashable, send_ping: Callable[[], object]) -> None:
        """Add a link of `client`. Its handshake counts as a pong."""
        self._links[link] = client, send_ping
        self.on_pong(link)

    def remove(self, link: Hashable) -> None:
        """Remove a link, if it was added."""
        self._links.pop(link, None)

    def on_pong(self, link: Hashable) -> None:
        """Record a pong. One that answers an earlier ping counts too, because a slow link is not cut."""
        if link in self._links:
            for changed, answered in self._waiting.items():
                answered.add(self._links[link][0])
                changed.set()

    @contextmanager
    def not_reading(self, link: Hashable) -> Iterator[None]:
        """Count a link as answering while the server is too busy with one of its messages to read a pong."""
        self._unread.add(link)
        try:
            yield
        finally:
            self._unread.remove(link)

    async def count(self, timeout_s: float, enough: int | None = None) -> int:
        """Ping every link, and return how many clients answer in time. Return early once all or `enough` have."""
        clients = len({client for client, _ in self._links.values()})
        expected = clients if enough is None else min(clients, enough)
        changed = asyncio.Event()
        answered = self._waiting[changed] = set()
        try:
            for _, send_ping in self._links.values():
                send_ping()
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while len(answered) < expected:
                        await changed.wait()
                        changed.clear()
        finally:
            del self._waiting[changed]
        return len(answered | {client for link, (client, _) in self._links.items() if link in self._unread})
