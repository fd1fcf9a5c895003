"""The cluster spec: encoding, versions after a host replacement, and recovery from the hosts' copies."""

import math

import msgspec
import pytest

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.hosts.spec import (
    DATA_FILES,
    SPEC_KNOWN_WAIT_S,
    SPEC_UNKNOWN_WAIT_S,
    ClusterSpec,
    host_wait_timeout_s,
    newest_spec,
    newest_spec_on_hosts,
)
from tests.actors.hosts.example_spec import HOSTS, cluster_spec


def test_spec_round_trips_through_json() -> None:
    assert msgspec.json.decode(msgspec.json.encode(cluster_spec()), type=ClusterSpec) == cluster_spec()


def test_decodes_spec_with_removed_option() -> None:
    written = msgspec.json.decode(msgspec.json.encode(cluster_spec()))
    written["options"]["raft_fsync"] = True
    assert msgspec.json.decode(msgspec.json.encode(written), type=ClusterSpec) == cluster_spec()


def test_newest_spec_of_same_run_wins() -> None:
    second = cluster_spec().with_host_replaced("10.0.0.12", "10.0.0.99")
    assert second.version == 2
    assert newest_spec([cluster_spec(), second, cluster_spec(marker="other", version=9)], "00ff") == second
    assert newest_spec([], "00ff") is None


def test_replacing_host_changes_only_its_addresses() -> None:
    before = {each.actor_name: each for each in cluster_spec().plan()}
    after = {each.actor_name: each for each in cluster_spec().with_host_replaced("10.0.0.12", "10.0.0.99").plan()}
    assert before.keys() == after.keys()
    assert {name for name in before if after[name].host == "10.0.0.99"} == {
        name for name in before if name.startswith("sequencer-2/")
    }
    assert "10.0.0.12" not in repr(after)


GROUPS = cluster_spec().placement.groups
EDGE = cluster_spec().placement.keepers[0]
DATA = dict.fromkeys(DATA_FILES, b"x")
WITHOUT_PASSWORD = {name: b"x" for name in DATA_FILES if name != "raft-password"}


def spec_file(version: int, marker: str = "00ff") -> dict[str, bytes]:
    return {"order.json": msgspec.json.encode(cluster_spec(version=version, marker=marker))}


@pytest.mark.parametrize(
    ("held", "expected"),
    [
        ({}, math.inf),
        ({key: {} for key in GROUPS}, math.inf),  # first start: new secrets might differ from an unresponsive host's
        (dict.fromkeys(GROUPS, WITHOUT_PASSWORD), math.inf),
        ({EDGE: {**WITHOUT_PASSWORD, **spec_file(1)}}, math.inf),
        ({GROUPS[0]: {**DATA, **spec_file(1)}}, SPEC_KNOWN_WAIT_S),
        ({GROUPS[0]: DATA, EDGE: {**WITHOUT_PASSWORD, **spec_file(2)}}, SPEC_KNOWN_WAIT_S),
        ({key: {**DATA, **spec_file(1, marker="another run")} for key in GROUPS[:2]}, math.inf),
        (dict.fromkeys((*GROUPS[:2], EDGE), DATA), math.inf),
        (dict.fromkeys(GROUPS[:3], DATA), SPEC_UNKNOWN_WAIT_S),
    ],
)
def test_host_wait_timeout_depends_on_files_found(held: dict[str, dict[str, bytes]], expected: float) -> None:
    assert host_wait_timeout_s(held, cluster_spec()) == expected


def test_newest_spec_is_taken_from_any_host() -> None:
    held = {GROUPS[0]: spec_file(1), GROUPS[1]: spec_file(3), EDGE: spec_file(7, marker="another run"), GROUPS[2]: {}}
    found = newest_spec_on_hosts(held, "00ff")
    assert found is not None
    assert found.version == 3
    assert newest_spec_on_hosts({}, "00ff") is None


@pytest.mark.parametrize(
    ("groups_by_host", "expected"),
    [
        ({11: [1], 12: [2], 13: [3], 14: [4], 99: [0]}, [99, 11, 12, 13, 14]),  # a host has a new address
        ({11: [1], 12: [2], 13: [3], 14: [4], 99: []}, [99, 11, 12, 13, 14]),  # a host was replaced while down
        ({10: [0], 11: [1], 13: [3], 14: [4]}, [10, 11, 10, 13, 14]),  # a host is absent
        ({9: [2], 10: [0], 11: [1], 12: [2], 13: [3], 14: [4]}, [10, 11, 12, 13, 14]),  # a replaced host is back
        ({10: [0], 11: [1], 12: [], 13: [3], 14: [4], 99: [2]}, [10, 11, 99, 13, 14]),  # the operator moved a group
    ],
)
def test_next_start_places_each_group_at_its_data(groups_by_host: dict[int, list[int]], expected: list[int]) -> None:
    names = {f"10.0.0.{host}": [f"sequencer-{each}" for each in groups] for host, groups in groups_by_host.items()}
    hosts = [*(Host(address=address, sequencer=True) for address in names), HOSTS[-1]]
    stored = cluster_spec().placement
    first = cluster_spec(placement=place_components(hosts, **ClusterOptions().counts))
    spec = first.with_groups_at_their_data(hosts, stored, names)
    assert spec.placement.groups == tuple(f"10.0.0.{host}" for host in expected)
    assert spec.options.size_revision == (spec.placement.groups != stored.groups)
    assert first.with_groups_at_their_data(hosts, None, dict.fromkeys(names, ())) == first


def test_set_and_port_reach_every_host_through_the_stored_spec() -> None:
    options = ClusterOptions(name="x", rpc_port=9000, overrides={"builder": {"max_gas_per_txn": "5000000"}})
    plan = msgspec.json.decode(msgspec.json.encode(cluster_spec(options=options)), type=ClusterSpec).plan()
    assert [each.settings["max_gas_per_txn"] for each in plan if each.component == "builder"] == ["5000000"] * 5
    assert [each.settings["port"] for each in plan if each.component == "rpc-node"] == [9000]
