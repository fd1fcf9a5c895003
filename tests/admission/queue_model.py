"""A queue model of admission: clients, an ingress, and a builder that orders by tip.

The ingress runs the production core. The model has its own clock, and signs nothing.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import count

from flashblocks.admission.backlog import Candidate, Size
from flashblocks.admission.core import HOLD_S, Admission
from flashblocks.admission.rules import Decision

FLASHBLOCK_S = 0.2
LINK_S = 0.01
RESPONSE_S = 0.3  # until a client learns of a rejection
TIP = 10**6
FEE_CAP = 10**18
GAS = 21_000
CLIENT = "192.0.2.1"
KNOWN = "already known"
UNDERPRICED = "replacement transaction underpriced"
NONCE_USED = "nonce too low"


@dataclass(eq=False)
class Send:
    """One attempt to send a transaction, and what became of it."""

    sender: bytes
    nonce: int = 0
    tip: int = TIP
    client: str = CLIENT
    fee_cap: int = FEE_CAP
    gas: int = GAS
    data_bytes: int = 0
    keeps_funds: bool = True  # until its turn, which the ingress cannot know
    on_rejected: Callable[[], None] = lambda: None
    sent_at: float = 0.0
    is_accepted: bool = False
    rejection: Decision | str | None = None
    wait_s: float | None = None

    @property
    def hash(self) -> bytes:
        return repr((self.sender, self.nonce, self.tip, self.fee_cap, self.gas)).encode()


class Model:
    """A chain with gas for `capacity_per_s` transfers. The ingress sees each flashblock `latency_s` after it was built.

    A flashblock may also use the gas that earlier ones have left, if a waiting transaction needs it.
    """

    def __init__(self, capacity_per_s: int, *, latency_s: float = 0.05) -> None:
        self.now = 0.0
        self.capacity_per_s = capacity_per_s
        self.latency_s = latency_s
        self.flashblock_s = FLASHBLOCK_S
        self.tip_min = 0
        self.base_fee = 0
        self.data_bytes_max = math.inf  # a throttle's limit for one transaction
        self.pooled_max = 0
        self.seen_nonces = defaultdict[bytes, int](int)
        self.core = Admission[Send]()
        self._watched: set[bytes] = set()
        self._gas_left = 0
        self._unpublished: list[Send] = []
        self._accounts = count()
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._numbers = count()
        self._pool = defaultdict[bytes, dict[int, tuple[int, Send]]](dict)
        self._nonces = defaultdict[bytes, int](int)
        self.at(FLASHBLOCK_S, self._build)

    # Scenarios

    def at(self, at: float, event: Callable[[], None]) -> None:
        heappush(self._events, (at, next(self._numbers), event))

    def change(self, at: float, **values: float) -> None:
        self.at(at, lambda: vars(self).update(values))

    def load(self, per_s: float, start: float, end: float, make: Callable[[], Send]) -> list[Send]:
        """Schedule sends at a steady rate. Return the list to which each is added when it is sent."""
        sends: list[Send] = []

        def send() -> None:
            sends.append(each := make())
            each.sent_at = self.now
            self.at(self.now + LINK_S, partial(self.receive, each))

        for number in range(round(per_s * (end - start))):
            self.at(start + (number + 0.5) / per_s, send)
        return sends

    def new_sender(self) -> bytes:
        return (2**24 + next(self._accounts)).to_bytes(4)

    def users(self, tip: Callable[[], int] = lambda: TIP, **fields: object) -> Callable[[], Send]:
        """Return a maker of sends that each have their own account and address."""

        def make() -> Send:
            sender = self.new_sender()
            return Send(sender, tip=tip(), client=sender.hex(), **fields)

        return make

    def wallets(self, number: int, **fields: object) -> Callable[[], Send]:
        """Return a maker of sends from accounts that take turns, wait for no response, and reuse rejected nonces."""
        wallets = [(self.new_sender(), count(), []) for _ in range(number)]
        turns = count()

        def make() -> Send:
            sender, nonces, released = wallets[next(turns) % number]
            nonce = heappop(released) if released else next(nonces)
            return Send(sender, nonce, on_rejected=partial(heappush, released, nonce), **fields)

        return make

    def suggested_tip(self) -> int:
        return max(TIP, self.core.overload.suggested_tip(self.now))

    def run(self, until: float) -> None:
        while self._events[0][0] <= until:
            self.now, _, event = heappop(self._events)
            event()

    # The ingress

    def receive(self, send: Send) -> None:
        self._offer(send, 0, send)
        self._retry_held()

    def reject(self, send: Send, rejection: Decision | str) -> None:
        send.rejection = rejection
        self.at(self.now + RESPONSE_S, send.on_rejected)

    def _offer(self, send: Send, first_gap: int, ticket: Send | None) -> None:
        if (error := self._validate(send)) is not None:
            return self.reject(send, error)
        first_gap = max(first_gap, self.seen_nonces[send.sender])
        while first_gap in self.core.backlog.nonces(send.sender):
            first_gap += 1
        size = Size(send.gas, send.data_bytes)
        candidate = Candidate(send.hash, send.sender, send.nonce, send.tip, send.fee_cap, size, send.client)
        decision = self.core.offer(self.now, candidate, first_gap, ticket)
        if decision is Decision.ADMIT:
            self._add_to_pool(send)
        elif decision is not Decision.HOLD:
            self.reject(send, decision)
        elif send.sender not in self._watched:
            self._watched.add(send.sender)
            self.at(self.now, partial(self._watch_gap, send.sender))

    def _validate(self, send: Send) -> str | None:
        if send.nonce < self._nonces[send.sender]:
            return NONCE_USED
        if (replaced := self._pool.get(send.sender, {}).get(send.nonce, (0, None))[1]) is None:
            return None
        if send.hash == replaced.hash:
            return KNOWN
        return UNDERPRICED if 10 * send.tip < 11 * replaced.tip or 10 * send.fee_cap < 11 * replaced.fee_cap else None

    def _watch_gap(self, sender: bytes) -> None:
        nonce = self._nonces[sender]
        while nonce in self._pool.get(sender, ()):
            nonce += 1
        self.core.on_pool_nonce(self.now, sender, nonce)
        self._retry_held()
        if self.core.is_held(sender):
            self.at(self.now + HOLD_S, partial(self._watch_gap, sender))
        else:
            self._watched.remove(sender)

    def _retry_held(self) -> None:
        for send, first_gap in self.core.release():
            self._offer(send, first_gap, None)

    # The builder

    def _add_to_pool(self, send: Send) -> None:
        send.is_accepted = True
        self._pool[send.sender][send.nonce] = next(self._numbers), send

    def pooled(self) -> list[Send]:
        return [send for queue in self._pool.values() for _, send in queue.values()]

    def effective_tip(self, send: Send) -> int:
        return min(send.tip, send.fee_cap - self.base_fee)

    def can_run(self, send: Send) -> bool:
        return send.keeps_funds and send.data_bytes <= self.data_bytes_max and self.effective_tip(send) >= self.tip_min

    def count_ahead(self, send: Send) -> int:
        """Return how many accepted transactions can run now and would go before this one, or have only just done so."""
        earlier = [each for _, each in self._pool.get(send.sender, {}).values()]
        tip = min(self.effective_tip(each) if self.can_run(each) else -1 for each in (send, *earlier))
        is_behind_a_gap = len(earlier) < send.nonce - self._nonces[send.sender]
        if is_behind_a_gap or any(each.gas > GAS * self.capacity_per_s * self.flashblock_s for each in earlier):
            tip = -1  # everything overtakes it
        ahead = sum(self.effective_tip(each) >= tip for each in self._unpublished)
        for sender, queue in self._pool.items():
            nonce = self._nonces[sender]
            while nonce in queue and self.can_run(each := queue[nonce][1]) and self.effective_tip(each) >= tip:
                nonce += 1
                ahead += 1
        return ahead

    def _next_of(self, sender: bytes) -> list[tuple[int, int, Send]]:
        number, send = self._pool[sender].get(self._nonces[sender], (0, None))
        return [(-self.effective_tip(send), number, send)] if send and self.can_run(send) else []

    def _build(self) -> None:
        self.pooled_max = max(self.pooled_max, sum(map(len, self._pool.values())))
        best = [each for sender in self._pool for each in self._next_of(sender)]
        heapify(best)
        included: list[Send] = []
        gas = self._gas_left + GAS * round(self.capacity_per_s * self.flashblock_s)
        needed_gas = 0
        while best and gas >= GAS:
            send = heappop(best)[2]
            if send.gas > gas:
                needed_gas = max(needed_gas, send.gas)
                continue
            gas -= send.gas
            included.append(send)
            del self._pool[send.sender][send.nonce]
            self._nonces[send.sender] += 1
            for each in self._next_of(send.sender):
                heappush(best, each)
            if not self._pool[send.sender]:
                del self._pool[send.sender]
        self._gas_left = min(gas, needed_gas)
        self._unpublished += included
        self.at(self.now + self.latency_s, partial(self._publish, included, self.base_fee))
        self.at(self.now + self.flashblock_s, self._build)

    def _publish(self, included: list[Send], base_fee: int) -> None:
        del self._unpublished[: len(included)]
        for send in included:
            send.wait_s = self.now - send.sent_at
            self.seen_nonces[send.sender] = max(self.seen_nonces[send.sender], send.nonce + 1)
        self.core.overload.set_base_fee(self.now, base_fee)
        self.core.on_included(self.now, [(send.sender, send.nonce) for send in included])


def since(sends: Iterable[Send], at: float) -> list[Send]:
    return [send for send in sends if send.sent_at >= at]


def rejected_share(sends: list[Send]) -> float:
    return sum(not send.is_accepted for send in sends) / len(sends)


def wait_s(sends: Iterable[Send], quantile: float = 1.0) -> float:
    """Return a quantile of the accepted transactions' waits. That of one which was not included is infinite."""
    waits_s = sorted(float("inf") if send.wait_s is None else send.wait_s for send in sends if send.is_accepted)
    return waits_s[round(quantile * (len(waits_s) - 1))]


def included_per_s(sends: Iterable[Send], start: float, end: float) -> float:
    return sum(send.wait_s is not None and start <= send.sent_at + send.wait_s < end for send in sends) / (end - start)
