"""Back pressure for large responses: a read waits until the port has room for its response.

A request's bytes count from before they are computed until its client has read them. A handler calls `claim_room` when
it knows the size of its result, or works within an `Allowance`. If there is no room, it raises `NoRoomError`, which
frees all that it has loaded. The server then waits, and repeats the call. The result of a handler that does neither is
checked afterwards, and discarded if it has no room.

Room goes first to the address that holds the least, and then to its oldest request. Two requests of different addresses
may exceed the budget: the oldest that waits, so that unfinished batches cannot block each other, and one of the address
that holds the least, so that one client cannot block the others. While finished bytes exceed the budget, clients that
have stopped reading are disconnected if they hold up others.
"""

import asyncio
import itertools
import socket
import struct
from bisect import insort
from collections import Counter
from collections.abc import Container
from contextvars import ContextVar
from functools import partial
from operator import attrgetter

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.memory_budget import MemoryBudget, Reservation, abort_transport
from flashblocks.wire.forwarded_for import rate_limit_key

SMALL_BYTES_MAX = 128 * 1024
"""A response up to this size never waits."""
UNCOUNTED_BYTES_MAX = 4096  # less than the objects of a request take
CLAIM_FACTOR = 3  # until it is encoded, a result takes twice the memory of its JSON
STALL_S = 2.0
"""A client has stopped reading if it is this long below half the rate at which its response would just time out."""
STALL_POLL_S = 0.25
_TCP_INFO = struct.Struct("120xQ16xI")  # Linux's tcpi_bytes_acked and tcpi_notsent_bytes


class NoRoomError(Exception):
    """The running read must wait for room for a result of `size_bytes`, and then be repeated."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__(size_bytes)
        self.size_bytes = size_bytes


class ResponseShare:
    """The memory of the response to one HTTP request or WebSocket message.

    It is *admitted* once one of its reads asks for room. Before that, it counts in the budget of what cannot wait.
    """

    __slots__ = ("_budget", "_unadmitted", "address", "claimed_bytes", "held_bytes", "rank", "transport")

    def __init__(self, budget: ResponseBudget, transport: asyncio.Transport | None) -> None:
        self._budget = budget
        self._unadmitted: Reservation | None = None
        self.transport = transport
        self.address = ""
        self.rank = 0  # in the order of admission; 0 while it is not admitted
        self.held_bytes = 0  # of the encoded parts
        self.claimed_bytes = 0  # of the running call's result

    def claim(self, size_bytes: int) -> None:
        """Take room for the running call's result, or raise NoRoomError."""
        if size_bytes > self.claimed_bytes and self.held_bytes + size_bytes > SMALL_BYTES_MAX:
            self._admit()
            if not self._budget.try_claim(self, size_bytes):
                raise NoRoomError(size_bytes)

    def claim_up_to(self, size_bytes: int) -> int:
        """Take room for a result that is likely to be far below `size_bytes`, and return how large it may be."""
        if (spare_bytes := min(size_bytes, self._budget.spare_bytes)) > 0:
            self.claim(spare_bytes)
        return max(self.claimed_bytes, SMALL_BYTES_MAX - self.held_bytes)

    async def wait_for_room(self, size_bytes: int) -> None:
        """Wait until a result of this size has been claimed."""
        self._admit()
        await self._budget.wait(self, size_bytes)

    def hold(self, size_bytes: int) -> None:
        """Count `size_bytes` in place of all earlier parts, and give up the claim."""
        if self.rank and size_bytes <= SMALL_BYTES_MAX:
            self.release()  # it had room for more than it needed
        if self.rank:
            self._budget.resize(self, size_bytes, 0)
            self._budget.wake()
            return
        self.held_bytes = size_bytes
        if size_bytes > UNCOUNTED_BYTES_MAX:
            self._unadmitted = self._unadmitted or self._budget.reserve_unadmitted(self.transport)
            self._unadmitted.shrink()
            self._unadmitted.grow(size_bytes)

    def finish(self) -> bool:
        """Note that the response is ready to send, and return whether it is admitted. Any other is released."""
        if self.rank:
            self._budget.watch(self)
        elif self._unadmitted is not None:
            self._unadmitted.shrink()
        return self.rank > 0

    def release(self) -> None:
        """Stop counting the response. Idempotent."""
        if self.rank:
            self._budget.remove(self)
            self.rank = 0
        elif self._unadmitted is not None:
            self._unadmitted.shrink()

    def _admit(self) -> None:
        if not self.rank:
            self.release()
            self._budget.add(self)


SHARE: ContextVar[ResponseShare | None] = ContextVar("response share", default=None)
"""The share of the running method's request, if that method may wait and be repeated."""


def claim_room(size_bytes: int) -> None:
    """Take room for a result with about this much JSON, before it is computed. Raises NoRoomError."""
    if (share := SHARE.get()) is not None:
        share.claim(size_bytes)


class Allowance:
    """Room for a result whose size is unknown until it is computed, but at most `size_bytes_max`.

    Create it on the event loop. Any thread may then use it.
    """

    def __init__(self, size_bytes_max: int) -> None:
        share = SHARE.get()
        self._size_bytes_max = size_bytes_max
        self.size_bytes = size_bytes_max if share is None else min(size_bytes_max, share.claim_up_to(size_bytes_max))

    def check(self, size_bytes: int, *, is_final: bool = False) -> None:
        """Raise NoRoomError if the result, so far or finally, is above an allowance that is below the maximum."""
        if size_bytes > self.size_bytes < self._size_bytes_max:
            raise NoRoomError(size_bytes if is_final else self._size_bytes_max)


class ResponseBudget:
    """The memory of all large responses to reads on one port.

    Args:
        unadmitted: The budget of what cannot wait, in which a response counts until it is admitted.
        response_s_max: The time that a client has to read a response.
    """

    def __init__(
        self, size_bytes_max: int, unadmitted: MemoryBudget, response_s_max: float, trusted_proxies: Container[str] = ()
    ) -> None:
        self.size_bytes = 0
        self._held_bytes = 0  # without the claims
        self._size_bytes_max = size_bytes_max
        self._unadmitted = unadmitted
        self._response_s_max = response_s_max
        self._trusted_proxies = trusted_proxies
        self._ranks = itertools.count(1)
        self._bytes_by_address = Counter[str]()
        self._waiting: dict[str, list[ResponseShare]] = {}  # by address, oldest first
        self._wanted: dict[ResponseShare, tuple[int, asyncio.Future[None]]] = {}
        self._oldest_exempt: ResponseShare | None = None
        self._lightest_exempt: ResponseShare | None = None
        self._sending: dict[ResponseShare, tuple[float, int]] = {}  # the time and bytes of its client's last progress
        self._timer: asyncio.TimerHandle | None = None

    @property
    def waiting_count(self) -> int:
        """The number of reads that wait for room."""
        return len(self._wanted)

    @property
    def spare_bytes(self) -> int:
        """What a read may claim without knowing that it needs it: half of what is free in half of the budget."""
        return (self._size_bytes_max // 2 - self.size_bytes) // (2 * CLAIM_FACTOR)

    def reserve_unadmitted(self, transport: asyncio.Transport | None) -> Reservation:
        """Create an empty reservation for the running request, in the budget of what cannot wait."""
        return self._unadmitted.reserve(rate_limit_key(CALLER.get().address), partial(abort_transport, transport))

    def add(self, share: ResponseShare) -> None:
        """Begin to count the share of the running request."""
        share.address = CALLER.get().client_ip(self._trusted_proxies)
        share.rank = next(self._ranks)
        held_bytes = share.held_bytes
        share.held_bytes = 0
        self.resize(share, held_bytes, 0)

    def remove(self, share: ResponseShare) -> None:
        """Stop counting a share, and pass on its room."""
        self.resize(share, 0, 0)
        self._sending.pop(share, None)
        if self._oldest_exempt is share:
            self._oldest_exempt = None
        elif self._lightest_exempt is share:
            self._lightest_exempt = None
        self.wake()

    def resize(self, share: ResponseShare, held_bytes: int, claimed_bytes: int) -> None:
        """Change what a share holds and claims."""
        change_bytes = held_bytes - share.held_bytes + CLAIM_FACTOR * (claimed_bytes - share.claimed_bytes)
        self._held_bytes += held_bytes - share.held_bytes
        share.held_bytes = held_bytes
        share.claimed_bytes = claimed_bytes
        self.size_bytes += change_bytes
        self._bytes_by_address[share.address] += change_bytes
        if not self._bytes_by_address[share.address]:
            del self._bytes_by_address[share.address]
        if self._timer is None and self._held_bytes > self._size_bytes_max:
            self._timer = asyncio.get_running_loop().call_later(STALL_POLL_S, self._disconnect_stalled)

    def try_claim(self, share: ResponseShare, size_bytes: int) -> bool:
        """Raise a share's claim to `size_bytes` if it fits or may exceed the budget, and return whether it did."""
        if not self._fits(share, size_bytes) and not self._try_exempt(share):
            return False
        self.resize(share, share.held_bytes, size_bytes)
        return True

    async def wait(self, share: ResponseShare, size_bytes: int) -> None:
        """Wait until a share has a claim of `size_bytes`. It gives up a smaller one meanwhile."""
        if self.try_claim(share, size_bytes):
            return
        self.resize(share, share.held_bytes, 0)
        granted = asyncio.get_running_loop().create_future()
        self._wanted[share] = size_bytes, granted
        insort(self._waiting.setdefault(share.address, []), share, key=attrgetter("rank"))
        self.wake()
        try:
            await granted
        finally:
            if share in self._wanted:
                self._stop_waiting(share)

    def wake(self) -> None:
        """Give the free room to the reads that wait."""
        if self.size_bytes <= self._size_bytes_max:
            self._oldest_exempt = self._lightest_exempt = None
        if not self._waiting:
            return
        addresses = sorted(self._waiting, key=self._bytes_by_address.__getitem__)
        for address in addresses:
            while (shares := self._waiting.get(address)) and self._fits(shares[0], self._wanted[shares[0]][0]):
                self._grant(shares[0])
        firsts = [self._waiting[address][0] for address in addresses if address in self._waiting]
        by_age = sorted(firsts, key=attrgetter("rank")) if self._oldest_exempt is None else []
        for candidates in by_age, firsts:
            if share := next((each for each in candidates if each in self._wanted and self._try_exempt(each)), None):
                self._grant(share)

    def watch(self, share: ResponseShare) -> None:
        """Note that a share's client should now be reading."""
        self._sending[share] = asyncio.get_running_loop().time(), _read_progress(share.transport)[0]

    def _fits(self, share: ResponseShare, size_bytes: int) -> bool:
        return self.size_bytes + CLAIM_FACTOR * (size_bytes - share.claimed_bytes) <= self._size_bytes_max

    def _try_exempt(self, share: ResponseShare) -> bool:
        """Return whether a share may exceed the budget, and let it if fewer than two do, and none of its address."""
        for exempt in self._oldest_exempt, self._lightest_exempt:
            if exempt is not None and exempt.address == share.address:
                return exempt is share
        if self._oldest_exempt is None:
            self._oldest_exempt = share
        elif self._lightest_exempt is None:
            self._lightest_exempt = share
        return share in (self._oldest_exempt, self._lightest_exempt)

    def _grant(self, share: ResponseShare) -> None:
        size_bytes, granted = self._wanted[share]
        self._stop_waiting(share)
        self.resize(share, share.held_bytes, size_bytes)
        if not granted.cancelled():
            granted.set_result(None)

    def _stop_waiting(self, share: ResponseShare) -> None:
        del self._wanted[share]
        self._waiting[share.address].remove(share)
        if not self._waiting[share.address]:
            del self._waiting[share.address]

    def _disconnect_stalled(self) -> None:
        """Disconnect clients that have stopped reading, if the finished bytes exceed the budget.

        That concerns those that exceed the budget themselves, or whose address has further reads waiting. Others may
        have only paused, and go as far as the excess requires if they hold over half of the budget.
        """
        loop = asyncio.get_running_loop()
        now = loop.time()
        excess_bytes = self._held_bytes - self._size_bytes_max
        if excess_bytes <= 0:
            self._timer = None
            return
        self._timer = loop.call_later(STALL_POLL_S, self._disconnect_stalled)
        stalled = []
        for share, (since, read_before) in self._sending.items():
            read_bytes, unsent_bytes = _read_progress(share.transport)
            due_bytes = share.held_bytes * max(STALL_S, now - since) / (2 * self._response_s_max)
            if read_bytes - read_before > due_bytes or not unsent_bytes:
                self._sending[share] = now, read_bytes
            elif now >= since + STALL_S:
                stalled.append(share)
        is_crowded = sum(share.held_bytes for share in stalled) > self._size_bytes_max // 2
        for share in sorted(stalled, key=lambda each: -self._bytes_by_address[each.address]):
            is_in_the_way = is_crowded or share in (self._oldest_exempt, self._lightest_exempt)
            if (is_in_the_way and excess_bytes > 0) or share.address in self._waiting:
                excess_bytes -= share.held_bytes
                abort_transport(share.transport)


def _read_progress(transport: asyncio.Transport | None) -> tuple[int, int]:
    """Return how many bytes the peer has acknowledged, and how many wait for it in the kernel.

    The transport's own buffer would not do: it drains by the megabyte, and not while the event loop is busy.
    """
    if transport is None or transport.is_closing():
        return 0, 0
    info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
    acknowledged_bytes, unsent_bytes = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))
    return acknowledged_bytes, unsent_bytes
