from flashblocks.cli.status.switches import (
    describe_configuration,
    describe_differing_switches,
    describe_halt,
    describe_switches,
    describe_unused_builder,
)
from tests.support.endpoints import make_snapshot

PAUSED = {"switches": {"paused": True}}


def snapshot(*conductors, boost=None, leader=0):
    groups = [
        {
            "name": f"sequencer-{index}",
            "actors": {
                "conductor": {
                    "rpc": f"http://c{index}",
                    "status": status | {"role": "leader"} if index == leader else status,
                },
                "rollup-boost": {"debug": f"http://b{index}", "status": boost if index == 0 else {}},
            },
        }
        for index, status in enumerate(conductors)
    ]
    return make_snapshot({"groups": groups})


def test_each_switch_is_listed_once_with_its_components() -> None:
    boost = {"switches": {"execution_mode": "disabled", "miner_setMaxDASize": ["0x1", "0x2"]}}
    assert describe_switches(snapshot(PAUSED, None, PAUSED, boost=boost)) == [
        "operator switches:",
        "  paused: sequencer-0/conductor, sequencer-2/conductor",
        "  execution_mode disabled: sequencer-0/rollup-boost",
        '  miner_setMaxDASize ["0x1", "0x2"]: sequencer-0/rollup-boost',
    ]
    assert describe_switches(snapshot({"switches": {}}, {})) == []


def differing(component, *switches):
    statuses = [each and {"switches": each[0]} for each in switches]
    groups = [{"name": f"g{at}", "actors": {component: {"status": each}}} for at, each in enumerate(statuses)]
    lines = describe_differing_switches(make_snapshot({"groups": groups}))
    return [line.partition("differ: ")[2].partition(". ")[0] for line in lines]


def test_switches_that_only_some_groups_have_are_warned_of() -> None:
    assert differing("op-node", [{}], [{"recover_mode": True}]) == ["recover_mode is set only on g1/op-node"]
    assert differing("builder", [{"min_tip_wei": 1}], [{"min_tip_wei": 9}], [{"min_tip_wei": 1}]) == [
        "min_tip_wei 1 is set only on g0/builder, g2/builder",
        "min_tip_wei 9 is set only on g1/builder",
    ]


def test_equal_and_harmless_switches_are_not_warned_of() -> None:
    throttled, silent, external = [{"max_block_da_bytes": 100}], None, {}
    assert differing("builder", throttled, throttled, silent, external) == []
    assert differing("op-node", [{}], [{"log_level": "debug"}]) == []


def test_a_chain_is_halted_only_if_no_sequencer_runs_and_no_conductor_would_start_one() -> None:
    reason, remedy = describe_halt(snapshot(PAUSED, {"switches": {"stopped": True}}))
    assert reason.startswith("the chain is halted")
    assert remedy == "  flashblocks call conductor_resume --on conductor"
    assert describe_halt(snapshot(PAUSED | {"active": True}, PAUSED)) == []
    assert describe_halt(snapshot(PAUSED, {})) == []
    assert describe_halt(snapshot(PAUSED, {}), or_leader=True)[1].endswith(" --on sequencer-0/conductor")
    assert describe_halt(snapshot({}, PAUSED), or_leader=True) == []


def test_only_the_sequencing_leaders_execution_mode_explains_a_silent_stream() -> None:
    boost, active = {"switches": {"execution_mode": "dry_run"}}, {"active": True}
    reason, remedy = describe_unused_builder(snapshot(active, {}, boost=boost))
    assert "sequencer-0, is dry_run" in reason
    assert remedy == "  flashblocks call debug_setExecutionMode enabled --on sequencer-0/rollup-boost"
    for conductors, leader in (((active, {}), None), (({}, {}), 0), (({}, active), 1)):
        assert describe_unused_builder(snapshot(*conductors, boost=boost, leader=leader)) == []


def test_each_configuration_problem_is_listed_once_with_its_groups() -> None:
    conductors = {"problems": ["no debug API", "dry_run"]}, {}, {"problems": ["no debug API"]}
    assert describe_configuration(snapshot(*conductors)) == [
        "sequencer-0, sequencer-2: no debug API",
        "sequencer-0: dry_run",
    ]
