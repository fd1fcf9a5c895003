"""A bounded dictionary evicts its oldest entry, however the new one is added."""

import copy

import pytest

from flashblocks.wire.bounded_dict import BoundedDict


@pytest.fixture
def full():
    cache = BoundedDict(2)
    cache.update(a=1, b=2)
    return cache


@pytest.mark.parametrize(
    "add",
    [lambda cache: cache.__setitem__("c", 3), lambda cache: cache.setdefault("c", 3), lambda cache: cache.update(c=3)],
)
def test_new_entry_evicts_the_oldest(full, add):
    add(full)
    assert full == {"b": 2, "c": 3}


def test_only_move_to_end_renews_an_entry(full):
    full["a"] += 1
    assert list(full.items()) == [("a", 2), ("b", 2)]
    full.move_to_end("a")
    full["c"] = 3
    assert list(full) == ["a", "c"]


@pytest.mark.parametrize("duplicate", [BoundedDict.copy, copy.deepcopy])
def test_copy_keeps_the_order_and_the_bound(full, duplicate):
    other = duplicate(full)
    other["c"] = 3
    assert (list(full), list(other)) == (["a", "b"], ["b", "c"])
