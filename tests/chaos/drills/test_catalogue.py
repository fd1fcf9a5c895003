"""Tests of the drill catalogue: names, patterns, preconditions and each drill's victims."""

import json
import random
import re

import msgspec
import pytest

from flashblocks.actors.hosts.fault_requests import forwarder_socket
from flashblocks.actors.hosts.remote_signals import remote_pid
from flashblocks.chaos.cli import EXIT_CANNOT_RUN, app
from flashblocks.chaos.drills.catalogue import ALL, CATALOGUE, DRILLS, DRILLS_BY_TOPIC, select_drills
from flashblocks.chaos.drills.definition import FaultContext
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.faults.process import ACTORS
from flashblocks.chaos.target import DrillError


def fault_context(target, seed=1):
    leader, *followers = target.groups()
    return FaultContext(target, leader, followers, random.Random(seed))


def change_endpoints(target, **fields):
    target.endpoints_path.write_bytes(msgspec.structs.replace(target.endpoints(), **fields).encode())


def test_drill_names_are_unique_and_kebab_case():
    assert len(CATALOGUE) == len(DRILLS)
    assert all(re.fullmatch(r"[a-z0-9]+(-[a-z0-9]+)*", name) for name in CATALOGUE)


def test_every_row_of_the_bounds_table_has_a_drill_with_a_bound():
    bounded = {drill.name for drill in DRILLS if drill.bound is not None}
    assert {"transfer", *(f"{kind}-{actor}" for kind in ("kill", "hang") for actor in (*ACTORS, "group"))} <= bounded


def test_selects_drills_by_name_and_pattern_without_duplicates():
    assert [drill.name for drill in select_drills(["transfer", "trans*"])] == ["transfer"]
    assert {drill.name for drill in select_drills(["kill-*"])} > {"kill-conductor", "kill-follower-group"}
    assert [drill for drill in select_drills([ALL]) if drill.slow] == []
    with pytest.raises(DrillError, match="no drill named 'kil'"):
        select_drills(["kil"])


def test_same_seed_selects_same_victims(target):
    drill = CATALOGUE["two-groups-dead"]
    first, second = (drill.fault(fault_context(target, 3)).victims for _ in range(2))
    assert first == second
    assert "sequencer-0" in {victim.group for victim in first}
    assert len({victim.group for victim in first}) == 2


def test_drills_select_expected_victims(target):
    assert {victim.group for victim in CATALOGUE["kill-group"].fault(fault_context(target)).victims} == {"sequencer-0"}
    assert "sequencer-0" not in {
        victim.group for victim in CATALOGUE["kill-follower-group"].fault(fault_context(target)).victims
    }
    assert len(CATALOGUE["restart-everybody"].fault(fault_context(target)).victims) == 25
    three = CATALOGUE["three-conductors-dead"]
    assert three.expect is StreamExpectation.HALTS
    assert [victim.actor for victim in three.fault(fault_context(target)).victims] == ["conductor"] * 3


def test_five_group_drill_is_skipped_on_small_cluster(target):
    change_endpoints(target, groups=target.groups()[:3])
    assert "needs 5 groups" in CATALOGUE["three-groups-dead"].skip_reason(target)
    assert CATALOGUE["kill-group"].skip_reason(target) is None


def test_upgrade_drill_requires_an_inactive_upgrade(target, tmp_path):
    genesis = tmp_path / "genesis.json"
    change_endpoints(target, genesis=str(genesis))
    missing = []
    for times in ({"karstTime": 0}, {"karstTime": 0, "lagoonTime": 4_000_000_000}, {"karstTime": 0, "lagoonTime": 9}):
        genesis.write_text(json.dumps({"config": times}))
        missing.append(CATALOGUE["upgrade-day"].skip_reason(target))
    assert missing == [None, None, "the chain has already activated its last upgrade; start a new chain"]


def test_mid_block_drill_is_skipped_for_single_flashblock_blocks(target, tmp_path):
    genesis = tmp_path / "genesis.json"
    change_endpoints(target, genesis=str(genesis))
    missing = []
    for config in ({}, {"base": {"denim": 4_000_000_000}}, {"base": {"denim": 0}}):
        genesis.write_text(json.dumps({"config": config}))
        missing.append(CATALOGUE["kill-at-middle-flashblock"].skip_reason(target))
    assert missing[:2] == [None, None] and "single-flashblock blocks" in missing[2]


def test_multi_host_cluster_skips_drills_that_need_local_access(target):
    endpoints = json.loads(target.endpoints_path.read_text())
    for number, group in enumerate(endpoints["groups"], start=1):
        for actor in group["actors"].values():
            actor["pid"] = remote_pid(number, 100)
    endpoints["hosts"] = [{"address": "192.0.2.1", "for": "sequencer", "alive": True, "instances": []}]
    target.endpoints_path.write_text(json.dumps(endpoints))
    for name in ("transfer", "kill-group", "hang-op-node", "two-groups-dead", "follower-behind", "flood"):
        assert CATALOGUE[name].skip_reason(target) is None
    for name in ("partition-leader", "torn-journal", "altered-chain", "dies-before-append", "clock-ahead-all"):
        assert "--allow-faults" in CATALOGUE[name].skip_reason(target)
    change_endpoints(target, allows_faults=True)
    forwarder_socket(target.endpoints_path).touch()
    assert [drill.skip_reason(target) for drill in DRILLS_BY_TOPIC["The network"]] == [None] * 7
    for name in ("kill-gcs", "full-disk-leader"):
        assert CATALOGUE[name].skip_reason(target) is not None


@pytest.mark.parametrize("drill", DRILLS, ids=lambda drill: drill.name)
def test_every_fault_can_be_abandoned_before_injection(target, drill):
    fault = drill.fault(fault_context(target))
    assert fault.kind
    assert len(set(fault.victims)) == len(fault.victims)
    assert fault.hold_s >= 0
    fault.abandon()


def test_all_excludes_slow_and_destructive_drills():
    names = {drill.name for drill in select_drills([ALL])}
    assert "follower-behind" not in names and "kill-gcs" not in names
    assert {"partition-leader", "three-groups-dead", "dies-before-publish", "full-disk-leader"} <= names


def test_list_command_prints_catalogue(capsys):
    assert app(["list", "--json"]) == 0
    listed = json.loads(capsys.readouterr().out)
    assert [one["name"] for one in listed] == [*CATALOGUE, "operations"]
    assert listed[0]["bound_ms"] == {"p50": 200.0, "p99": 400.0}
    assert app(["list"]) == 0
    assert all(name in capsys.readouterr().out for name in ("transfer",))


def test_rejects_unknown_drill_name_before_starting(capsys):
    assert app(["run", "nonsense"]) == EXIT_CANNOT_RUN
    assert "flashblocks drill list" in capsys.readouterr().err
