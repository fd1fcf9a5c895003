"""Tests of polled filters: buffering of changes, and eviction."""

import itertools
from typing import Any

import orjson
import pytest

from flashblocks.rpc_node import filters as rules
from flashblocks.rpc_node.chain_updates import ChainUpdate, HeadChanged
from flashblocks.rpc_node.filters import FILTERS_MAX, IDLE_S_MAX, FilterRegistry, emit_block_hashes
from flashblocks.wire.jsonrpc import RpcError

UPDATE = HeadChanged((), ())


def poll(filters: FilterRegistry, filter_id: str, now: float) -> list[Any]:
    return [orjson.loads(change) for change in filters.poll(filter_id, now)]


def counting_emitter() -> Any:
    counter = itertools.count()
    return lambda update: [next(counter)]


def new_registry() -> FilterRegistry:
    ids = itertools.count(1)
    return FilterRegistry(lambda: next(ids))


def test_poll_returns_changes_since_last_poll() -> None:
    filters = new_registry()
    name = filters.install(counting_emitter(), 0.0, criteria={"address": None})
    for _ in range(3):
        filters.on_update(UPDATE)
    assert poll(filters, name, 1.0) == [0, 1, 2]
    assert poll(filters, name, 1.0) == []
    assert filters.get_criteria(name) == {"address": None}
    assert filters.uninstall(name)
    assert not filters.uninstall(name)


@pytest.mark.parametrize("name", ["0x99", None, 5, ["0x1"]])
def test_an_unknown_filter_is_an_error(name: Any) -> None:
    filters = new_registry()
    with pytest.raises(RpcError, match="filter not found"):
        poll(filters, name, 0.0)
    assert not filters.uninstall(name)


def test_an_idle_filter_is_dropped_and_a_polled_one_stays() -> None:
    filters = new_registry()
    polled = filters.install(counting_emitter(), 0.0)
    idle = filters.install(counting_emitter(), 0.0)
    poll(filters, polled, IDLE_S_MAX - 1)
    poll(filters, polled, IDLE_S_MAX + 1)
    with pytest.raises(RpcError):
        poll(filters, idle, IDLE_S_MAX + 1)


def test_an_idle_filter_keeps_its_criteria_but_not_its_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    """web3.py's `get_all_entries` calls `eth_getFilterLogs`, and never polls."""
    monkeypatch.setattr(rules, "CHANGES_BYTES_MAX", 2_000)
    filters = new_registry()
    name = filters.install(counting_emitter(), 0.0, criteria={})
    for _ in range(100):  # together, their changes would evict the filter
        filters.on_update(UPDATE)
        filters.discard_idle_changes(IDLE_S_MAX + 1)
    assert filters.get_criteria(name) == {}
    with pytest.raises(RpcError, match="filter not found"):
        poll(filters, name, IDLE_S_MAX + 1)


def test_filter_count_is_bounded() -> None:
    filters = new_registry()
    first = filters.install(counting_emitter(), 0.0)
    for turn in range(FILTERS_MAX):
        filters.install(lambda update: [], 0.1 + turn / 10_000)
    assert len(filters) == FILTERS_MAX
    with pytest.raises(RpcError):
        poll(filters, first, 1.0)


def test_changes_that_do_not_fit_a_response_come_with_the_next_polls() -> None:
    filters = FilterRegistry(lambda: 1, poll_bytes_max=50_000)
    name = filters.install(lambda update: list(range(12_000)), 0.0)
    for _ in range(2):
        filters.on_update(UPDATE)
    polls = list(iter(lambda: poll(filters, name, 1.0), []))
    assert [change for each in polls for change in each] == 2 * list(range(12_000))
    assert max(len(orjson.dumps({"jsonrpc": "2.0", "id": 1, "result": each})) for each in polls) <= 50_000


def test_change_that_no_response_can_hold_ends_the_filter() -> None:
    filters = FilterRegistry(lambda: 1, poll_bytes_max=1_000)
    name = filters.install(lambda update: [1, "x" * 1_000, 2], 0.0)
    filters.on_update(UPDATE)
    assert poll(filters, name, 1.0) == [1]
    for error in "response too large", "filter not found":
        with pytest.raises(RpcError, match=error):
            poll(filters, name, 1.0)


def test_equal_filters_share_their_memory_and_return_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "CHANGES_BYTES_MAX", 15_000)
    filters, changes = new_registry(), ["x" * 10_000]

    def emit(update: ChainUpdate) -> list[Any]:
        return changes

    for now in range(0, 10_000, 1_000):  # each round, the filter that was not polled has expired
        *polled, removed, _ = [filters.install(emit, now) for _ in range(20)]
        filters.on_update(UPDATE)
        assert [poll(filters, name, now) for name in polled] == [changes] * 18
        assert filters.uninstall(removed)


def test_unpolled_filter_is_evicted_at_memory_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rules, "CHANGES_BYTES_MAX", 1_000)
    filters = new_registry()
    unpolled, polled = (filters.install(lambda update: ["x" * 198], 0.0) for _ in range(2))
    for now in range(1, 10):
        filters.on_update(UPDATE)
        assert poll(filters, polled, now) == ["x" * 198]
    with pytest.raises(RpcError, match="filter not found"):
        poll(filters, unpolled, 10.0)


def test_evicts_from_owner_with_most_filters() -> None:
    filters = new_registry()
    quiet = filters.install(counting_emitter(), 0.0, "quiet")
    for turn in range(2 * FILTERS_MAX):
        filters.install(emit_block_hashes, 1.0 + turn / 10_000, "greedy")
    assert poll(filters, quiet, 2.0) == []
    assert len(filters) == FILTERS_MAX


def test_shared_emitter_runs_once_per_update() -> None:
    filters = new_registry()
    calls = []

    def emit(update: ChainUpdate) -> list[Any]:
        calls.append(update)
        return ["log"]

    names = [filters.install(emit, 0.0) for _ in range(50)]
    filters.on_update(UPDATE)
    assert calls == [UPDATE]
    assert [poll(filters, name, 0.0) for name in names] == [["log"]] * 50
