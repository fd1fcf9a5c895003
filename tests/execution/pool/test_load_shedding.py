"""Load shedding, simulated with a queue in front of a chain that includes a fixed number of transactions per second."""

from collections import deque
from collections.abc import Collection
from functools import partial
from heapq import heappop, heappush
from types import SimpleNamespace

import pytest

from flashblocks.execution.pool import rejected_nonces
from flashblocks.execution.pool.load_shedding import (
    BACKLOG_TRANSACTIONS_MIN,
    BUSY_MESSAGE,
    HOLD_S,
    NONCE_GAP_MESSAGE,
    HeldTransactions,
    LoadShedder,
)
from flashblocks.execution.pool.rejected_nonces import REJECTION_TTL_S
from flashblocks.execution.primitives.rlp import decode_list, encode, minimal_bytes

FLASHBLOCK_S = 0.2
CLIENT = "192.0.2.1"
SENDER = bytes(20)
UNDECODED = "rejected before decoding"


@pytest.fixture(autouse=True)
def unsigned_transactions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read the sender from the transactions of `offer`, which are too many to sign."""
    monkeypatch.setattr(rejected_nonces, "decode_transaction", lambda raw: SimpleNamespace(sender=decode_list(raw)[1]))


def offer(
    shedder: LoadShedder,
    now: float,
    nonce: int,
    queued: Collection[int] = (),
    account: int = 0,
    client: str = CLIENT,
    sender: bytes = SENDER,
) -> str | None:
    """Return None if the transaction is admitted, UNDECODED, or the message with which it is rejected."""
    if shedder.rejects_undecoded(now, client, encode([minimal_bytes(nonce), sender])):
        return UNDECODED
    return shedder.admit(now, client, sender, nonce, queued, lambda: account)


def send_until_rejected(shedder: LoadShedder, now: float, first: int) -> range:
    """Return the consecutive nonces that one sender gets admitted."""
    nonce = first
    while offer(shedder, now, nonce, range(first, nonce), first) is None:
        nonce += 1
    return range(first, nonce)


def simulate_waits(
    offered_per_s: int, included_per_s: int, seconds: int, stall_s: tuple[float, float] = (0, 0)
) -> list[list[float]]:
    """Return the waits of the transactions in each flashblock. No flashblocks appear in the interval `stall_s`."""
    shedder = LoadShedder()
    queue = deque[float]()
    found = list[list[float]]()
    for step in range(round(seconds / FLASHBLOCK_S)):
        now = step * FLASHBLOCK_S
        for each in range(round(offered_per_s * FLASHBLOCK_S)):
            at_s = now + each / offered_per_s
            if offer(shedder, at_s, 0) is None:
                queue.append(at_s)
        now += FLASHBLOCK_S
        if stall_s[0] <= now < stall_s[1]:
            continue
        included = min(len(queue), round(included_per_s * FLASHBLOCK_S))
        waited = [now - queue.popleft() for _ in range(included)]
        shedder.record_completed(now, waited, len(queue))
        found.append(waited)
    return found


def simulate_retrying_senders(senders: int, offered_per_s: int, included_per_s: int, seconds: int) -> list[float]:
    """Return the wait of each included transaction when every sender has many transactions in flight.

    A sender learns of a rejection after a short delay and then sends another transaction with that nonce.
    """
    shedder = LoadShedder()
    retry_delay_s = 0.3
    found = list[float]()
    waiting: list[dict[int, float]] = [{} for _ in range(senders)]
    rejections = deque[tuple[float, int, int]]()
    released: list[list[int]] = [[] for _ in range(senders)]
    signed = [0] * senders
    included = [0] * senders
    held = HeldTransactions()
    hold_ends = deque[tuple[float, int, int]]()

    def decide(sender: int, nonce: int, arrived_at: float, message: str | None) -> None:
        if message is None:
            assert nonce == included[sender] + len(waiting[sender]), "it would wait for a rejected nonce"
            waiting[sender][nonce] = arrived_at
        else:
            rejections.append((now + retry_delay_s, sender, nonce))

    def retry(sender: int, nonce: int, arrived_at: float) -> None:
        message = shedder.admit(now, CLIENT, bytes([sender]), nonce, waiting[sender], lambda: included[sender])
        decide(sender, nonce, arrived_at, message)

    for number in range(offered_per_s * seconds):
        now = number / offered_per_s
        while hold_ends and hold_ends[0][0] <= now:
            _, sender, nonce = hold_ends.popleft()
            held.release(bytes([sender]), nonce)
        while rejections and rejections[0][0] <= now:
            _, sender, nonce = rejections.popleft()
            heappush(released[sender], nonce)
        sender = number % senders
        if released[sender]:
            nonce = heappop(released[sender])
        else:
            nonce = signed[sender]
            signed[sender] += 1
        message = offer(shedder, now, nonce, waiting[sender], included[sender], sender=bytes([sender]))
        if message == NONCE_GAP_MESSAGE and held.hold(bytes([sender]), nonce, partial(retry, sender, nonce, now)):
            hold_ends.append((now + HOLD_S, sender, nonce))
        else:
            decide(sender, nonce, now, message)
            if message != UNDECODED:
                held.release(bytes([sender]), nonce + 1)
        if (number + 1) % round(offered_per_s * FLASHBLOCK_S):
            continue
        waited = []
        for _ in range(round(included_per_s * FLASHBLOCK_S)):
            first = min(range(senders), key=lambda each: waiting[each].get(included[each], float("inf")))
            if included[first] in waiting[first]:
                waited.append(now - waiting[first].pop(included[first]))
                included[first] += 1
        shedder.record_completed(now, waited, sum(map(len, waiting)))
        found += waited
    return found


def active_shedder(included: int = 50) -> LoadShedder:
    """Return a load shedder that is shedding at time 3.8 s."""
    shedder = LoadShedder()
    for step in range(20):
        shedder.record_completed(step * 0.2, [5.0] * included, 2_000)
    assert shedder.is_shedding(3.8)
    return shedder


@pytest.mark.extended
@pytest.mark.parametrize(("coming", "taken"), [(400, 250), (800, 300), (320, 300), (1_000, 200)])
def test_shedding_bounds_latency_and_keeps_throughput(coming: int, taken: int) -> None:
    found = simulate_waits(coming, taken, seconds=60)
    assert max(max(waited, default=0.0) for waited in found) < 6.0
    later = found[100:]
    assert max(max(waited, default=0.0) for waited in later) < 2.0
    assert sum(map(len, later)) > 0.95 * taken * FLASHBLOCK_S * len(later)


@pytest.mark.extended
@pytest.mark.parametrize("senders", [1, 10, 100])
@pytest.mark.parametrize(("coming", "taken"), [(400, 350), (800, 300)])
def test_shedding_keeps_throughput_with_pipelining_senders(senders: int, coming: int, taken: int) -> None:
    waited = simulate_retrying_senders(senders, coming, taken, seconds=25)
    assert len(waited) > 0.9 * taken * 25
    later = sorted(waited[len(waited) // 4 :])
    assert later[int(0.99 * len(later))] < 2.0


@pytest.mark.parametrize("silent_s", [(0.0, 0.0), (5.0, 6.5)])
def test_no_rejections_below_capacity_or_after_brief_stall(silent_s: tuple[float, float]) -> None:
    found = simulate_waits(offered_per_s=200, included_per_s=800, seconds=20, stall_s=silent_s)
    assert sum(map(len, found)) == 200 * 20


def test_small_backlog_is_admitted_in_any_order_however_slow_the_chain_is() -> None:
    shedder = LoadShedder()
    for step in range(20):
        shedder.record_completed(step * 0.2, [5.0], 10)
    burst = range(BACKLOG_TRANSACTIONS_MIN - 10, 0, -1)
    assert {offer(shedder, 3.8, nonce, range(nonce + 1, burst.start + 1)) for nonce in burst[:100]} == {None}
    assert {offer(shedder, 3.8, nonce, account=nonce) for nonce in burst[100:]} == {None}
    assert [offer(shedder, 3.8, 1_000, account=1_000) for _ in range(50)][-1] == UNDECODED


@pytest.mark.parametrize(("per_s", "latency_s"), [(5, 3.0), (100, 2.0), (300, 0.8)])
def test_slow_pipeline_that_keeps_up_rejects_nothing(per_s: int, latency_s: float) -> None:
    shedder = LoadShedder()
    queue = deque[float]()
    for number in range(10 * per_s):
        now = number / per_s
        if number % round(per_s * FLASHBLOCK_S) == 0:
            due = sum(now - each > latency_s - FLASHBLOCK_S + 1e-6 for each in queue)
            waited = [now - queue.popleft() for _ in range(due)]
            shedder.record_completed(now, waited, len(queue))
        assert offer(shedder, now, 0) is None
        queue.append(now)


def test_burst_of_1000_is_admitted() -> None:
    shedder = LoadShedder()
    assert all(offer(shedder, 0.0, nonce, range(nonce)) is None for nonce in range(1_000))
    for step in range(1, 20):
        shedder.record_completed(step * 0.2, [step * 0.2] * 50, 1_000 - step * 50)
    assert offer(shedder, 4.0, 1_000, range(950, 1_000), 950) is None


@pytest.mark.parametrize(("coming", "taken"), [(1_000, 100), (1_000, 500), (500, 150), (330, 100)])
def test_burst_of_1000_is_admitted_even_if_it_is_read_slowly(coming: int, taken: int) -> None:
    seconds = 1_000 // coming
    shedder = LoadShedder()
    queue = deque[float]()
    for number in range(coming * seconds):
        now = number / coming
        assert offer(shedder, now, 0) is None
        queue.append(now)
        if (number + 1) % round(coming * FLASHBLOCK_S) == 0:
            waited = [now - queue.popleft() for _ in range(round(taken * FLASHBLOCK_S))]
            shedder.record_completed(now, waited, len(queue))


@pytest.mark.parametrize("taken", [100, 140, 300, 500])
def test_twice_the_capacity_waits_at_most_two_seconds(taken: int) -> None:
    waited = sorted(simulate_retrying_senders(10, 2 * taken, taken, seconds=10))
    assert len(waited) > 0.95 * taken * 10
    assert waited[int(0.99 * len(waited))] <= 2.0


def test_slow_chain_waits_at_most_two_seconds_once_the_burst_allowance_is_used() -> None:
    waited = simulate_retrying_senders(10, 400, 200, seconds=12)
    assert len(waited) > 0.95 * 200 * 12
    assert max(waited[-1_000:]) <= 2.0


@pytest.mark.parametrize(("took_s", "waiting", "sheds"), [(0.5, 1_025, True), (0.5, 1_000, False), (0.1, 9_000, False)])
def test_saturated_node_sheds_before_anything_completes(took_s: float, waiting: int, sheds: bool) -> None:
    shedder = LoadShedder()
    shedder.record_forwarded(0.0, took_s, waiting)
    assert [offer(shedder, 0.0, 0) for _ in range(100)][-1] == (UNDECODED if sheds else None)


@pytest.mark.parametrize(
    ("arrivals", "waiting", "sheds"), [(1_024, 700, True), (1_024, 600, False), (1_000, 700, False)]
)
def test_saturated_node_sheds_at_a_shorter_backlog_after_more_than_a_burst(arrivals, waiting, sheds) -> None:
    shedder = LoadShedder()
    assert {offer(shedder, number / 1_000, 0) for number in range(arrivals)} == {None}
    shedder.record_forwarded(1.1, 0.3, waiting)
    assert shedder.is_shedding(1.1) is sheds


def test_shedding_stops_when_measurements_are_stale() -> None:
    shedder = active_shedder(included=1)
    queued = send_until_rejected(shedder, 3.8, 0)
    assert offer(shedder, 3.8, queued.stop, queued) is not None
    assert offer(shedder, 9.0, queued.stop, queued) is None


def test_minimum_admission_rate_prevents_starvation() -> None:
    shedder = active_shedder(included=1)
    admitted = [offer(shedder, 3.8 + step / 100, 1, [0]) is None for step in range(100)]
    assert 10 < sum(admitted) < 60


def test_rejects_nonce_after_gap_until_the_rejected_one_is_resent() -> None:
    shedder = active_shedder()
    queued = send_until_rejected(shedder, 3.8, 7)
    for _ in range(2):
        shedder.record_completed(3.9, [5.0] * 500, 2_000)
    assert offer(shedder, 3.9, queued.stop + 1, queued, 7) == NONCE_GAP_MESSAGE
    assert offer(shedder, 3.9, queued.stop + 1, account=queued.stop + 1) is None, "another sender has no gap"
    assert offer(shedder, 3.9, queued.stop, queued, 7) is None
    assert offer(shedder, 3.9, queued.stop + 1, range(7, queued.stop + 1), 7) is None


def test_rejects_nonces_after_a_rejected_one_when_the_overload_is_over() -> None:
    shedder = active_shedder()
    rejected = send_until_rejected(shedder, 3.8, 0).stop
    assert offer(shedder, 9.0, rejected + 1, account=rejected, sender=b"other") is None
    for step in range(1, 100):
        assert offer(shedder, 9.0 + step, rejected + step, account=rejected) == NONCE_GAP_MESSAGE
    assert offer(shedder, 108.0, rejected + 1, account=rejected, sender=b"other") is None
    assert offer(shedder, 108.0 + REJECTION_TTL_S, rejected + 1, account=rejected) is None


def test_admits_nonces_that_queued_transactions_wait_for() -> None:
    shedder = LoadShedder()
    assert offer(shedder, 0.0, 302, account=300) is None
    for step in range(20):
        shedder.record_completed(step * 0.2, [5.0] * 50, 2_000)
    rejected = send_until_rejected(shedder, 3.8, 0).stop
    assert {offer(shedder, 3.8, nonce, account=rejected) for nonce in range(rejected, 300)} == {UNDECODED}
    assert offer(shedder, 3.8, 301, [302], 300) is None
    assert offer(shedder, 3.8, 300, [301, 302], 300) is None


def test_rejected_sender_is_not_decoded_and_new_senders_have_a_reserve() -> None:
    shedder = active_shedder()
    queued = send_until_rejected(shedder, 3.8, 100)
    assert {offer(shedder, 3.8, queued.stop + step, queued, 100) for step in range(500)} == {UNDECODED}
    assert offer(shedder, 3.8, 5, [4], 4) == BUSY_MESSAGE
    assert offer(shedder, 3.8, queued.stop, account=queued.stop, client="192.0.2.2") is None
    newcomers = [offer(shedder, 3.8, 0) for _ in range(100)]
    assert newcomers == [None] * 15 + [UNDECODED] * 85
    assert shedder.rejects_undecoded(3.8, CLIENT, b"not a transaction")
