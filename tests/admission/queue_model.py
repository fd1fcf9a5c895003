"""A queue model of admission: clients, rpc-nodes and an ingress in series, and a builder that orders by tip.

The nodes run the production core. The model has its own clock and signs nothing: a raw transaction has a sender in
place of its remaining fields.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from heapq import heapify, heappop, heappush
from itertools import count
from types import SimpleNamespace

from flashblocks.admission.backlog import Candidate, Size
from flashblocks.admission.core import HOLD_S, Admission, Admit, Cause, Hold, Reject
from flashblocks.execution.primitives.rlp import decode_list, encode, minimal_bytes
from flashblocks.wire.keccak import keccak256

FLASHBLOCK_S = 0.2
LINK_S = 0.01
RESPONSE_S = 0.3  # until a client learns of a rejection
TIP = 10**6
FEE_CAP = 10**18
GAS = 21_000
CLIENT = "192.0.2.1"
NO_FUNDS = "insufficient funds"
KNOWN = "already known"
UNDERPRICED = "replacement transaction underpriced"
NONCE_USED = "nonce too low"


def decode_unsigned(raw: bytes) -> SimpleNamespace:
    """Replace `decode_transaction` for the model's transactions."""
    return SimpleNamespace(sender=decode_list(raw[1:])[4])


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
    can_pay: bool = True
    keeps_funds: bool = True  # until its turn, which no node knows
    on_rejected: Callable[[], None] = lambda: None
    sent_at: float = 0.0
    is_decoded: bool = False
    is_accepted: bool = False
    rejection: Cause | str | None = None
    wait_s: float | None = None
    raw: bytes = field(init=False)
    hash: bytes = field(init=False)

    def __post_init__(self) -> None:
        numbers = map(minimal_bytes, (1, self.nonce, self.tip, self.fee_cap))
        self.raw = b"\x02" + encode([*numbers, self.sender, minimal_bytes(self.gas)])
        self.hash = keccak256(self.raw)


class Node:
    """An rpc-node or an ingress, which passes what it admits to `forward`."""

    def __init__(self, model: "Model", forward: Callable[[Send], None]) -> None:
        self.core = Admission[tuple[Send, float]]()
        self.queried_at = -math.inf  # for the transactions that wait at the ingress
        self._model = model
        self._forward = forward

    def receive(self, send: Send) -> None:
        if rejected := self.core.reject_undecoded(self._model.now, send.client, send.raw):
            return self._model.reject(send, rejected.cause)
        send.is_decoded = True
        if send.hash in self.core.backlog:
            return self._forward(send)
        self._offer(send, self._model.now, is_retry=False)
        self._retry_held()

    def _retry_held(self) -> None:
        for send, arrived_at in self.core.release(self._model.now):
            self._offer(send, arrived_at, is_retry=True)

    def _offer(self, send: Send, arrived_at: float, *, is_retry: bool) -> None:
        model = self._model
        size = Size(send.gas, send.data_bytes)
        can_pay = send.can_pay and send.nonce >= model.seen_nonces[send.sender]
        candidate = Candidate(
            send.hash, send.sender, send.nonce, send.tip, send.fee_cap, size, arrived_at, send.client, can_pay
        )
        ticket = None if is_retry else (send, arrived_at)
        match self.core.offer(model.now, candidate, lambda: model.seen_nonces[send.sender], ticket):
            case Admit():
                self._forward(send)
            case Hold(until):
                model.at(until, self._retry_held)
            case Reject(cause):
                model.reject(send, cause)


class Model:
    """A chain with gas for `capacity_per_s` transfers. The nodes see each flashblock `latency_s` after it was built.

    A flashblock may also use the gas that earlier ones have left, if a waiting transaction needs it.
    """

    def __init__(self, capacity_per_s: int, *, latency_s: float = 0.05, rpc_nodes: int = 1) -> None:
        self.now = 0.0
        self.capacity_per_s = capacity_per_s
        self.latency_s = latency_s
        self.forward_s = LINK_S  # from an rpc-node to the ingress
        self.flashblock_s = FLASHBLOCK_S
        self.tip_min = 0
        self.base_fee = 0
        self.data_bytes_max = math.inf  # a throttle's limit for one transaction
        self.pooled_max = 0
        self.seen_nonces = defaultdict[bytes, int](int)
        self.ingress = Node(self, self._add_to_pool)
        self.rpc_nodes = [Node(self, partial(self._forward, each)) for each in range(rpc_nodes)]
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
            self.node_of(each).receive(each)

        for number in range(round(per_s * (end - start))):
            self.at(start + (number + 0.5) / per_s, send)
        return sends

    def node_of(self, send: Send) -> Node:
        return self.rpc_nodes[int.from_bytes(send.sender) % len(self.rpc_nodes)] if self.rpc_nodes else self.ingress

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
        return max(TIP, *(node.core.overload.suggested_tip(self.now) for node in (*self.rpc_nodes[:1], self.ingress)))

    def run(self, until: float) -> None:
        while self._events[0][0] <= until:
            self.now, _, event = heappop(self._events)
            event()

    # Nodes

    def reject(self, send: Send, rejection: Cause | str) -> None:
        send.rejection = rejection
        if rejection != KNOWN:
            for node in self.rpc_nodes:
                self.at(self.now + LINK_S, partial(node.core.on_removed, self.now + LINK_S, send.hash))
            self.ingress.core.on_removed(self.now, send.hash)
        self.at(self.now + RESPONSE_S, send.on_rejected)

    def _forward(self, rpc_node: int, send: Send) -> None:
        def arrive() -> None:
            self.ingress.receive(send)
            self.rpc_nodes[rpc_node].core.overload.on_forwarded(self.now, self.now - send.sent_at)

        self.at(self.now + self.forward_s, arrive)

    # The builder

    def _add_to_pool(self, send: Send) -> None:
        if not send.can_pay:
            return self.reject(send, NO_FUNDS)
        if send.nonce < self._nonces[send.sender]:
            return self.reject(send, NONCE_USED)
        if (replaced := self._pool[send.sender].get(send.nonce, (0, None))[1]) is not None:
            if send.hash == replaced.hash:
                return self.reject(send, KNOWN)
            if 10 * send.tip < 11 * replaced.tip or 10 * send.fee_cap < 11 * replaced.fee_cap:
                return self.reject(send, UNDERPRICED)
            for node in (self.ingress, *self.rpc_nodes):
                node.core.on_removed(self.now, replaced.hash)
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
        for node in (self.ingress, *self.rpc_nodes):
            node.core.on_base_fee(self.now, base_fee)
            node.core.on_included(self.now, [(send.sender, send.nonce) for send in included])
            if node is not self.ingress and node.core.overload.is_active(self.now):
                for candidate in self.ingress.core.backlog.arrived_since(node.queried_at):
                    node.core.on_waiting_elsewhere(self.now, candidate)
                node.queried_at = self.now - HOLD_S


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
