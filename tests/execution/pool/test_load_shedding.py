"""Load shedding, simulated with a queue in front of a chain that includes a fixed number of transactions per second."""

from collections import deque

import pytest

from flashblocks.execution.pool.load_shedding import LoadShedder

FLASHBLOCK_S = 0.2
SENDER = bytes(20)
OTHER = bytes([1] * 20)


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
            if shedder.try_admit(at_s, SENDER, 0, None):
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
    returned: list[list[tuple[float, int]]] = [[] for _ in range(senders)]
    signed = [0] * senders
    included = [0] * senders
    for number in range(offered_per_s * seconds):
        now = number / offered_per_s
        sender = number % senders
        usable = [nonce for at_s, nonce in returned[sender] if at_s <= now]
        if usable:
            returned[sender] = [each for each in returned[sender] if each[1] != min(usable)]
        else:
            signed[sender] += 1
        nonce = min(usable, default=signed[sender] - 1)
        highest = max(waiting[sender], default=None)
        if shedder.try_admit(now, bytes([sender] * 20), nonce, highest):
            waiting[sender][nonce] = now
        else:
            returned[sender].append((now + retry_delay_s, nonce))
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


@pytest.mark.parametrize(("coming", "taken"), [(400, 250), (800, 300), (320, 300), (1_000, 200)])
def test_shedding_bounds_latency_and_keeps_throughput(coming: int, taken: int) -> None:
    found = simulate_waits(coming, taken, seconds=60)
    assert max(max(waited, default=0.0) for waited in found) < 6.0
    later = found[100:]
    assert max(max(waited, default=0.0) for waited in later) < 2.0
    assert sum(map(len, later)) > 0.95 * taken * FLASHBLOCK_S * len(later)


@pytest.mark.parametrize("senders", [1, 10, 100])
@pytest.mark.parametrize(("coming", "taken"), [(400, 350), (800, 300)])
def test_shedding_keeps_throughput_with_pipelining_senders(senders: int, coming: int, taken: int) -> None:
    waited = simulate_retrying_senders(senders, coming, taken, seconds=40)
    assert len(waited) > 0.9 * taken * 40
    later = sorted(waited[len(waited) // 4 :])
    assert later[int(0.99 * len(later))] < 2.0


@pytest.mark.parametrize("silent_s", [(0.0, 0.0), (5.0, 6.5)])
def test_no_rejections_below_capacity_or_after_brief_stall(silent_s: tuple[float, float]) -> None:
    found = simulate_waits(offered_per_s=200, included_per_s=800, seconds=20, stall_s=silent_s)
    assert sum(map(len, found)) == 200 * 20


def test_burst_of_1000_is_admitted() -> None:
    shedder = LoadShedder()
    assert all(shedder.try_admit(0.0, SENDER, nonce, nonce - 1) for nonce in range(1_000))
    for step in range(1, 20):
        shedder.record_completed(step * 0.2, [step * 0.2] * 50, 1_000 - step * 50)
    assert shedder.try_admit(4.0, SENDER, 1_000, 999)


def test_shedding_stops_when_measurements_are_stale() -> None:
    shedder = active_shedder(included=1)
    while shedder.try_admit(3.8, SENDER, 0, None):
        pass
    assert not shedder.try_admit(3.8, SENDER, 0, None)
    assert shedder.try_admit(9.0, SENDER, 0, None)


def test_minimum_admission_rate_prevents_starvation() -> None:
    shedder = active_shedder(included=1)
    admitted = [shedder.try_admit(3.8 + step / 100, SENDER, 0, 0 - 1) for step in range(100)]
    assert 10 < sum(admitted) < 60


def test_admits_gap_filling_nonce_and_rejects_nonce_after_gap() -> None:
    shedder = active_shedder()
    nonce = 7
    while shedder.try_admit(3.8, SENDER, nonce, nonce - 1):
        nonce += 1
    for _ in range(2):
        shedder.record_completed(3.9, [5.0] * 500, 2_000)
    assert not shedder.try_admit(3.9, SENDER, nonce + 1, nonce - 1), "it is behind a rejected nonce"
    assert shedder.try_admit(3.9, OTHER, nonce + 1, None)
    assert shedder.try_admit(3.9, SENDER, nonce, nonce - 1)
    assert shedder.try_admit(3.9, SENDER, nonce + 1, nonce)
    while shedder.try_admit(3.9, SENDER, nonce + 9, nonce):
        pass
    assert shedder.try_admit(3.9, SENDER, nonce - 1, nonce), "queued transactions depend on this nonce"


def test_reserves_capacity_for_new_senders() -> None:
    shedder = active_shedder()
    while shedder.try_admit(3.8, SENDER, 1, 0):
        pass
    assert shedder.try_admit(3.8, OTHER, 0, None)
