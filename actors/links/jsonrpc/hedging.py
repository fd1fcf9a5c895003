"""Calls on a user's path, which do not wait out a silent peer while another can answer.

A peer that leaves a call unanswered for `HEDGE_AFTER_S` is pinged. One that answers the ping is slow, and one that does
not is silent. Requests leave out a silent peer, and pings continue until it responds. A request that any peer can
serve also goes to a second peer while the first is merely slow.

When a machine lacks CPU time, every peer is slow and more calls would make it worse. Early pings and calls beside a
slow peer therefore have a budget, and a ping's timeout grows with the recent stalls of the peer and of this process.
"""

import asyncio
import math
import time
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Self
from urllib.parse import urlsplit

from flashblocks.actors.component.peer_names import find_peer_name
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.tracing.peer_waits import PeerWait
from flashblocks.tracing.waits import WAIT_S_MIN
from flashblocks.wire.hexadecimal import WireError

HEDGE_AFTER_S = 0.15
LATE_PING_AFTER_S = 0.5  # without a budget
PING_METHOD = "web3_clientVersion"  # an error is a response too
PING_S_MIN = 0.2
PING_S_MAX = 2.0
STALL_MARGIN = 1.5
STALL_S_MAX = 1.5  # a longer one is a fault, and does not predict the next
STALL_MEMORY_S = 30.0
STALLS_MAX = 32
OWN_STALL_S_MIN = 0.01
OWN_STALL_FACTOR = 4
BUDGET_PER_CALL = 0.01
BUDGET_PER_S = 0.1
BUDGET_MAX = 3.0
DEPRIORITIZE_S = 5.0

PeerError = RpcRejected | RpcNoResponse | WireError
WaitListener = Callable[[PeerWait], None]


class Budget:
    """Allows extra calls in proportion to the regular ones, and a few in any case."""

    def __init__(self) -> None:
        self._tokens = BUDGET_MAX
        self._refilled_at = -math.inf

    def on_call(self) -> None:
        """Count a regular call."""
        self._tokens += BUDGET_PER_CALL

    def try_spend(self, now: float) -> bool:
        """Return whether an extra call is allowed, and count it if so."""
        self._tokens = min(BUDGET_MAX, self._tokens + BUDGET_PER_S * (now - self._refilled_at))
        self._refilled_at = now
        is_allowed = self._tokens >= 1
        self._tokens -= is_allowed
        return is_allowed


class PeerGroup:
    """Peers of one `kind`, such as "ingress", which share their budgets."""

    def __init__(self, kind: str, rpc_client: Callable[..., RpcClient], monotonic: Callable[[], float]) -> None:
        self.kind = kind
        self.rpc_client = rpc_client
        self.now = monotonic
        self.listeners: list[Callable[[Peer], None]] = []
        """Called with a peer that has become silent, or is no longer."""
        self.calls = Counter[str]()
        """How many calls requests have made, by purpose, and how many pings were sent."""
        self.pings = Budget()
        self.hedges = Budget()
        self._peers: dict[str, Peer] = {}

    def __getitem__(self, url: str) -> Peer:
        if url not in self._peers:
            self._peers[url] = Peer(url, self)
        return self._peers[url]

    def name_of(self, url: str) -> str:
        """Return a peer's name in the cluster, or else its kind and address, without any credentials in its URL."""
        return find_peer_name(url) or f"{self.kind} {urlsplit(url).netloc.rpartition('@')[2] or url}"

    def by_priority(self, urls: Iterable[str]) -> list[Peer]:
        """Return these peers in order, except that deprioritized ones follow the others, and silent ones are last."""
        now = self.now()
        return sorted(map(self.__getitem__, urls), key=lambda peer: (peer.is_silent, peer.deprioritized_until > now))

    def wake_requests(self) -> None:
        """Make the requests that wait for any of these peers evaluate their conditions again."""
        for peer in self._peers.values():
            for wake in peer.requests:
                wake()

    async def retain(self, urls: Iterable[str]) -> None:
        """Stop watching all other peers."""
        kept = set(urls)
        for peer in [self._peers.pop(url) for url in list(self._peers) if url not in kept]:
            await peer.close()

    async def close(self) -> None:
        """Stop watching every peer."""
        await self.retain(())


class Peer:
    """Decides whether one server is silent, from the outcomes of its calls and from pings."""

    def __init__(self, url: str, group: PeerGroup) -> None:
        self.url = url
        self.group = group
        self.is_silent = False
        self.deprioritized_until = -math.inf
        self.requests: dict[Callable[[], None], None] = {}
        """Callbacks that wake the requests which have asked this peer, when `is_silent` changes."""
        self._calls = 0
        self._unanswered_since = 0.0
        self._pinged_at: float | None = None
        self._silent_since = 0.0
        self._heard_at = -math.inf
        self._lost_at = math.inf
        self._stalls = deque[tuple[float, float]](maxlen=STALLS_MAX)  # when a ping was answered, and after how long
        self._timer: asyncio.TimerHandle | None = None
        self._ping_client: RpcClient | None = None  # its own, so that a ping does not queue behind slow calls
        self._ping_task: asyncio.Task[None] | None = None
        self._tasks = Tasks()

    @property
    def silent_s(self) -> float | None:
        """For how long the peer has counted as silent, or None if it does not."""
        return self.group.now() - self._silent_since if self.is_silent else None

    @property
    def unheard_s(self) -> float:
        """The time since the peer was last known to run."""
        return self.group.now() - self._heard_at

    @property
    def lost_s(self) -> float:
        """The time since the peer was found to be silent or down, or 0 if it has been heard since."""
        return max(self.group.now() - self._lost_at, 0.0)

    def on_heard(self) -> None:
        """Record that the peer runs."""
        self._heard_at = self.group.now()
        self._lost_at = math.inf

    def on_lost(self) -> None:
        """Record that the peer is silent or down."""
        self._lost_at = min(self._lost_at, self.group.now())

    def deprioritize(self) -> None:
        """Prefer the other peers for the next `DEPRIORITIZE_S` seconds."""
        self.deprioritized_until = self.group.now() + DEPRIORITIZE_S

    def watch[T](self, call: Awaitable[T]) -> asyncio.Future[T]:
        """Start a call to this peer, and learn from its outcome."""
        now = self.group.now()
        self._calls += 1
        self.group.pings.on_call()
        if self._timer is None and self._pinged_at is None:
            self._expect_response(now)
        future = asyncio.ensure_future(call)
        future.add_done_callback(partial(self._on_call_done, now))
        return future

    async def close(self) -> None:
        """Stop pinging."""
        self._set_timer(None)
        await self._tasks.close()
        if self._ping_client is not None:
            await self._ping_client.close()

    def _on_call_done(self, started_at: float, future: asyncio.Future[Any]) -> None:
        self._calls -= 1
        if not future.cancelled():
            self._on_outcome(started_at, has_responded=not isinstance(future.exception(), RpcNoResponse))

    def _on_outcome(self, started_at: float, *, has_responded: bool) -> None:
        if has_responded:
            self.on_heard()
        else:
            self.on_lost()
        if has_responded or self._is_prompt(started_at):
            self._on_response()

    def _is_prompt(self, started_at: float) -> bool:
        """Return whether a call failed at once. A peer that refuses connections causes no wait, and is not silent."""
        return self.group.now() < started_at + HEDGE_AFTER_S

    def _on_response(self) -> None:
        now = self.group.now()
        if self._pinged_at is not None and PING_S_MIN / STALL_MARGIN < now - self._pinged_at <= STALL_S_MAX:
            self._stalls.append((now, now - self._pinged_at))
        if self._calls and self._pinged_at is None:
            self._unanswered_since = now  # the timer follows when it fires
            return
        self._pinged_at = None
        if self._calls:
            self._expect_response(now)
        else:
            self._set_timer(None)
        if self.is_silent:
            self._set_silent(False)

    def _expect_response(self, now: float) -> None:
        self._unanswered_since = now
        self._set_timer(now + HEDGE_AFTER_S)

    def _set_timer(self, due: float | None) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if due is None else asyncio.get_running_loop().call_at(due, self._on_timer, due)

    def _on_timer(self, due: float) -> None:
        now = self.group.now()
        self._timer = None
        if self._pinged_at is not None:
            # If this process was stalled, so was a peer on its machine, or the response has yet to be read.
            if now - due >= OWN_STALL_S_MIN and due < self._pinged_at + PING_S_MAX:
                self._set_timer(now + min(OWN_STALL_FACTOR * (now - due), PING_S_MAX))
            else:
                self._silent_since = now
                self.on_lost()
                self._set_silent(True)
        elif due < self._unanswered_since + HEDGE_AFTER_S:
            self._set_timer(self._unanswered_since + HEDGE_AFTER_S)
        elif due < self._unanswered_since + LATE_PING_AFTER_S and not self.group.pings.try_spend(now):
            self._set_timer(self._unanswered_since + LATE_PING_AFTER_S)
        else:
            self._pinged_at = now
            self._set_timer(now + self._ping_timeout_s())
            if self._ping_task is None or self._ping_task.done():
                self._ping_task = self._tasks.spawn(self._ping(), "ping")

    def _ping_timeout_s(self) -> float:
        """Return a time that covers the recent stalls, except the longest: one alone is no pattern."""
        since = self.group.now() - STALL_MEMORY_S
        stalls_s = sorted(stall_s for at, stall_s in self._stalls if at > since)
        return min(STALL_MARGIN * max(stalls_s[:-1], default=0.0), PING_S_MAX) or PING_S_MIN

    async def _ping(self) -> None:
        self._ping_client = self._ping_client or self.group.rpc_client(self.url, timeout_s=PING_S_MAX)
        while self._pinged_at is not None:
            started_at = self.group.now()
            self.group.calls["ping"] += 1
            try:
                with suppress(RpcRejected):
                    await self._ping_client.call(PING_METHOD)
            except RpcNoResponse:
                self._on_outcome(started_at, has_responded=False)
            else:
                self._on_outcome(started_at, has_responded=True)

    def _set_silent(self, is_silent: bool) -> None:
        self.is_silent = is_silent
        for wake in self.requests:
            wake()
        for listener in self.group.listeners:
            listener(self)


class HedgedRequest[T]:
    """The calls that one request makes to its peers, at most one to each. A call fails by raising a `PeerError`.

    Args:
        purpose: What the calls ask for, in spans and in the metric.
        on_wait: Called at the end of the `with` block for each call that was slow.
        cancels: Whether calls that are pending at that time are cancelled. Otherwise they run to their end.
    """

    def __init__(self, purpose: str, on_wait: WaitListener | None = None, *, cancels: bool = True) -> None:
        self.results: dict[Peer, T] = {}
        self.errors: dict[Peer, PeerError] = {}
        self.pending: dict[Peer, asyncio.Future[T]] = {}
        self._purpose = purpose
        self._on_wait = on_wait
        self._cancels = cancels
        self._started_at: dict[Peer, float] = {}
        self._awaited_since: dict[Peer, float] = {}
        self._ended_at: dict[Peer, float] = {}
        self._bug: BaseException | None = None
        self._changed: asyncio.Future[None] | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for peer in self._started_at:
            del peer.requests[self._wake]
        for peer, started_at in (self._started_at | self._awaited_since).items():
            now = peer.group.now()
            ended_at = self._ended_at.get(peer, now)
            if self._on_wait is not None and ended_at - started_at >= WAIT_S_MIN:
                outcome = "ok" if peer in self.results else "error" if peer in self.errors else "no response"
                offset_s = time.time() - now
                name = peer.group.name_of(peer.url)
                self._on_wait(PeerWait(name, self._purpose, started_at + offset_s, ended_at + offset_s, outcome))
        for future in self.pending.values() if self._cancels else ():
            future.cancel()

    @property
    def is_exhausted(self) -> bool:
        """Whether no response can be expected, because every call has ended or waits for a silent peer."""
        return all(peer.is_silent for peer in self.pending)

    def ask(self, peers: Iterable[Peer], call: Callable[[Peer], Awaitable[T]], *, even_silent: bool = False) -> None:
        """Start the call to each of these peers that has not been asked yet, and is not silent."""
        for peer in peers:
            if peer not in self._started_at and (even_silent or not peer.is_silent):
                self._started_at[peer] = peer.group.now()
                peer.requests[self._wake] = None
                peer.group.hedges.on_call()
                peer.group.calls[self._purpose] += 1
                self.pending[peer] = peer.watch(call(peer))
                self.pending[peer].add_done_callback(partial(self._on_done, peer))

    def note_waiting(self, peers: Iterable[Peer]) -> None:
        """Report the time from now on as a wait for these peers, although a silent one has not been asked."""
        for peer in peers:
            self._awaited_since.setdefault(peer, self._started_at.get(peer, peer.group.now()))

    async def ask_in_turn(
        self,
        peers: Iterable[Peer],
        call: Callable[[Peer], Awaitable[T]],
        is_answered: Callable[[], object],
        *,
        is_heavy: bool = False,
    ) -> None:
        """Ask one peer after the other, until the request `is_answered` or exhausted.

        The next peer is asked when the earlier ones have failed or are silent, or after a delay if the budget allows.
        That delay does not apply to a call that `is_heavy`, which is slow at every peer.
        """

        def needs_no_wait() -> object:
            return is_answered() or self.is_exhausted

        for peer in peers:
            if peer in self._started_at or peer.is_silent:
                continue
            is_slow = not await self.wait(needs_no_wait, HEDGE_AFTER_S)
            if is_slow and (is_heavy or not peer.group.hedges.try_spend(peer.group.now())):
                await self.wait(needs_no_wait)
            if is_answered():
                break
            self.ask((peer,), call)
        await self.wait(needs_no_wait)
        if any(self._ended_at[peer] < self._started_at[peer] + HEDGE_AFTER_S for peer in self.results):
            for peer in self.pending:  # a later peer was quick, so the cause is not the machine
                peer.deprioritize()

    async def wait(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait for a condition on this request's calls and peers. Return False if the time is up first."""
        loop = asyncio.get_running_loop()
        timer = None
        is_over = False

        def time_out() -> None:
            nonlocal is_over
            is_over = True
            self._wake()

        try:
            while self._bug is None:
                if (is_met := bool(condition())) or is_over:
                    return is_met
                if timer is None and timeout_s is not None:
                    timer = loop.call_later(timeout_s, time_out)
                self._changed = loop.create_future()
                await self._changed
            raise self._bug
        finally:
            if timer is not None:
                timer.cancel()

    def _on_done(self, peer: Peer, future: asyncio.Future[T]) -> None:
        del self.pending[peer]
        self._ended_at[peer] = peer.group.now()
        error = RpcNoResponse(f"{peer.url}: cancelled") if future.cancelled() else future.exception()
        if error is None:
            self.results[peer] = future.result()
        elif isinstance(error, PeerError):
            self.errors[peer] = error
        else:
            self._bug = error
        self._wake()

    def _wake(self) -> None:
        if self._changed is not None and not self._changed.done():
            self._changed.set_result(None)
