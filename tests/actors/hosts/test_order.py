"""The order: a plan follows from it, a replaced host makes the next version, and whoever holds it can go on with it."""

import math

import msgspec
import pytest

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.hosts.order import (
    DATA_FILES,
    ORDER_KNOWN_S,
    ORDER_UNKNOWN_S,
    JoinOrder,
    newest,
    newest_held,
    patience_s,
)

HOSTS = [
    Host(address="10.0.0.1", head=True),
    *(Host(address=f"10.0.0.1{index}", sequencer=True) for index in range(5)),
    Host(address="10.0.0.21", edge=True),
]


def order(**changes: object) -> JoinOrder:
    placement = place_components(HOSTS, groups=5, proxies=2, rpc_nodes=1, ingresses=1)
    values = {
        "marker": "00ff",
        "options": ClusterOptions(name="x"),
        "placement": placement,
        "run_dir": "/tmp/run/x",
        "data_dir": "/tmp/run/x/data",
        "temporary_data": True,
        "ray_address": "10.0.0.1:6379",
        "command_at": 0.0,
        **changes,
    }
    return JoinOrder(**values)  # type: ignore[arg-type]


def test_it_survives_its_file() -> None:
    assert msgspec.json.decode(msgspec.json.encode(order()), type=JoinOrder) == order()


def test_an_order_of_an_earlier_version_may_know_options_that_are_gone() -> None:
    written = msgspec.json.decode(msgspec.json.encode(order()))
    written["options"]["raft_fsync"] = True
    assert msgspec.json.decode(msgspec.json.encode(written), type=JoinOrder) == order()


def test_the_newest_version_of_the_same_run_counts() -> None:
    second = order().replacing("10.0.0.12", "10.0.0.99")
    assert second.version == 2
    assert newest([order(), second, order(marker="other", version=9)], "00ff") == second
    assert newest([], "00ff") is None


def test_a_replaced_host_changes_every_address_of_it_and_no_other() -> None:
    before = {each.actor_name: each for each in order().plan()}
    after = {each.actor_name: each for each in order().replacing("10.0.0.12", "10.0.0.99").plan()}
    assert before.keys() == after.keys()
    assert {name for name in before if after[name].host == "10.0.0.99"} == {
        name for name in before if name.startswith("sequencer-2/")
    }
    assert "10.0.0.12" not in repr(after)


GROUPS = order().placement.groups
EDGE = order().placement.keepers[0]
DATA = dict.fromkeys(DATA_FILES, b"x")
WITHOUT_PASSWORD = {name: b"x" for name in DATA_FILES if name != "raft-password"}


def holding(version: int, marker: str = "00ff") -> dict[str, bytes]:
    return {"order.json": msgspec.json.encode(order(version=version, marker=marker))}


@pytest.mark.parametrize(
    ("held", "expected"),
    [
        ({}, math.inf),
        ({key: {} for key in GROUPS}, math.inf),  # a first start: secrets made now might differ from a silent host's
        (dict.fromkeys(GROUPS, WITHOUT_PASSWORD), math.inf),
        ({EDGE: {**WITHOUT_PASSWORD, **holding(1)}}, math.inf),
        ({GROUPS[0]: {**DATA, **holding(1)}}, ORDER_KNOWN_S),
        ({GROUPS[0]: DATA, EDGE: {**WITHOUT_PASSWORD, **holding(2)}}, ORDER_KNOWN_S),
        ({key: {**DATA, **holding(1, marker="another run")} for key in GROUPS[:2]}, math.inf),
        (dict.fromkeys((*GROUPS[:2], EDGE), DATA), math.inf),
        (dict.fromkeys(GROUPS[:3], DATA), ORDER_UNKNOWN_S),
    ],
)
def test_how_long_the_silent_ones_are_waited_for(held: dict[str, dict[str, bytes]], expected: float) -> None:
    assert patience_s(held, order()) == expected


def test_the_newest_order_of_this_run_is_taken_from_whoever_holds_it() -> None:
    held = {GROUPS[0]: holding(1), GROUPS[1]: holding(3), EDGE: holding(7, marker="another run"), GROUPS[2]: {}}
    found = newest_held(held, "00ff")
    assert found is not None
    assert found.version == 3
    assert newest_held({}, "00ff") is None
