"""`up` and `status` name the component that keeps the chain from advancing, and its own reason."""

import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.cli.status.cluster_warnings import describe_leadership_warnings, describe_stalls
from flashblocks.cli.status.command import describe_round_trip, describe_voters
from flashblocks.cli.status.diagnosis import Blocker, describe_blocker, find_blocker, is_advancing
from flashblocks.tracing.log_sinks import flush_logs
from flashblocks.tracing.logs import get_logger, last_warning
from tests.support.endpoints import make_snapshot
from tests.support.virtual_clock import on_virtual_clock

NOW = 1_700_000_000
NAMES = ["sequencer-0", "sequencer-1", "sequencer-2"]


def warning(text, age_s=1.0):
    return {"last_warning": {"text": text, "age_s": age_s}}


def snapshot(changes, *, leader="sequencer-1", data_dir="/nonexistent"):
    """Return a snapshot of three groups at block 10, with `changes` to the statuses by actor name."""
    groups = []
    for name in NAMES:
        role = "leader" if name == leader else "follower"
        raft = {"connected": [each for each in NAMES if each != name], "fault": None, "rejoining": False}
        statuses = {
            "conductor": {"role": role, "active": True, "health": "healthy", "sealed": 10, "number": 10, "raft": raft},
            "op-node": {"number": 10, "timestamp": NOW, "clock_offset_s": 0},
            "rollup-boost": {"health": 200, "health_detail": "OK"},
            "fallback-el": {"health": "ok", "number": 10},
        }
        actors = {}
        for component, status in statuses.items():
            change = changes.get(f"{name}/{component}", changes.get(component, {}))
            actors[component] = {"status": None if change is None else status | change}
        groups.append({"name": name, "actors": actors})
    proxies = [{"name": "proxy-0", "status": changes.get("proxy-0", {"ready": False})}]
    return make_snapshot({"groups": groups, "proxies": proxies, "data_dir": str(data_dir)})


@pytest.mark.parametrize(
    ("changes", "component", "text"),
    [
        (
            {"op-node": {"number": 150, **warning("request failed: Invalid forkchoice state")}},
            "sequencer-1/op-node",
            "must first rewind to the sealed block 10; it logged: request failed: Invalid forkchoice state",
        ),
        (
            {"fallback-el": {"number": 0, **warning("backfill failed: no peer")}, "rollup-boost": {"health": 503}},
            "sequencer-1/fallback-el",
            "must first reach the sealed block 10; it logged: backfill failed: no peer",
        ),
        ({"op-node": {"timestamp": NOW + 7 * 86_400}}, "sequencer-1/op-node", "7 d ahead of the clock"),
        (
            {"op-node": warning("request failed: invalid extraData"), "rollup-boost": {"health": 503}},
            "sequencer-1/op-node",
            "builds no block; it logged: request failed: invalid extraData",
        ),
        ({"fallback-el": {"health": "no space left"}}, "sequencer-1/fallback-el", "no space left"),
        ({"rollup-boost": None}, "sequencer-1/rollup-boost", "does not respond"),
        ({"rollup-boost": {"health": 503, "health_detail": "L2 down"}}, "sequencer-1/rollup-boost", "L2 down"),
        ({"conductor": {"health": "few_peers"}}, "sequencer-1/conductor", "too few peers"),
        ({"proxy-0": None}, "proxy-0", "does not respond"),
    ],
)
def test_problem_of_the_leader_is_named(changes, component, text):
    blocker = find_blocker(snapshot(changes), NAMES, NOW)
    assert (blocker.component, text in str(blocker)) == (component, True), blocker


def test_old_warning_and_moved_development_clock_are_no_cause():
    changes = {"op-node": {"timestamp": NOW + 900, "clock_offset_s": 900, **warning("old", age_s=600)}}
    assert find_blocker(snapshot(changes), NAMES, NOW) == Blocker(
        "sequencer-1/conductor", "its group leads, but builds no block"
    )


@pytest.mark.parametrize(
    ("changes", "voters", "component", "text"),
    [
        ({"sequencer-1/conductor": None, "sequencer-2/conductor": None}, NAMES, "sequencer-1", "needs 2 of the voters"),
        ({}, ["sequencer-0", "elsewhere"], "sequencer-0", "no Raft link to elsewhere"),
        (
            {"conductor": {"raft": {"connected": []}, **warning("rejected the raft connection: bad certificate")}},
            NAMES,
            "sequencer-0",
            "no Raft link to sequencer-1, sequencer-2, and a leader needs 2 of the voters sequencer-0, sequencer-1, "
            "sequencer-2; it logged: rejected the raft connection: bad certificate",
        ),
        ({"sequencer-2/conductor": {"raft": {"rejoining": True}}}, NAMES, "sequencer-2", "cannot vote yet"),
        ({"sequencer-1/conductor": {"raft": {"fault": "disk full"}}}, NAMES, "sequencer-1", "stopped: disk full"),
        ({"conductor": None}, None, "sequencer-0", "does not respond"),
    ],
)
def test_missing_quorum_is_explained(changes, voters, component, text):
    blocker = find_blocker(snapshot(changes, leader=None), voters, NOW)
    assert (blocker.component, text in str(blocker)) == (f"{component}/conductor", True), blocker


def test_component_that_crashed_is_explained_by_its_log(tmp_path):
    log = get_logger("op-node", 1, log_dir=tmp_path / "logs")
    log.error("component failed", exc_info=OSError("address in use"))
    flush_logs(60)
    assert last_warning(log)["text"] == "component failed: OSError: address in use"
    crashed = snapshot({"op-node": None}, data_dir=tmp_path)
    assert find_blocker(crashed, NAMES, NOW).logged == "component failed: OSError: address in use"
    log.info("serving")
    flush_logs(60)
    assert find_blocker(crashed, NAMES, NOW).logged == ""


def test_overload_is_blamed_only_for_silence(monkeypatch, tmp_path):
    monkeypatch.setattr("os.getloadavg", lambda: (10_000.0, 0.0, 0.0))
    monkeypatch.setattr("flashblocks.actors.component.host_health._idle_fraction", lambda _: 0.0)
    assert "overloaded" in describe_blocker(Blocker("proxy-0", "it does not respond"), str(tmp_path))
    assert "overloaded" not in describe_blocker(Blocker("sequencer-0/op-node", "it must rewind"), str(tmp_path))


class Leader:
    """A cluster whose leader reports these sealed blocks, and then the last one for ever."""

    def __init__(self, *sealed):
        self._sealed = list(sealed)

    async def find_leader(self, groups):
        number = self._sealed.pop(0) if len(self._sealed) > 1 else self._sealed[0]
        return None if number is None else (groups[0], Status(sealed=number, number=number))


@pytest.mark.parametrize(
    ("sealed", "expected"),
    [((10, 10, 11), True), ((10,), False), ((3,), False), ((3, 4), True), ((None, 10), False), ((None, 11), True)],
)
@on_virtual_clock
async def test_chain_advances_only_if_the_leader_adds_to_it(sealed, expected):
    assert await is_advancing(Leader(*sealed), snapshot({})) is expected


def test_voters_are_counted():
    assert describe_voters(snapshot({}), ["sequencer-0", "sequencer-1", "x"]) == [
        "3 voters; a quorum is 2; not voting: sequencer-2; voting without a group here: x"
    ]


def test_status_shows_the_measured_round_trip_beside_its_override():
    raft = {"round_trip_ms": 82, "round_trip_override_ms": 200, "election_timeout_ms": 700}
    assert describe_round_trip(snapshot({"conductor": {"raft": raft}})) == [
        "longest round trip: 82 ms measured, overridden by --round-trip 200; election timeout: 700 ms"
    ]
    assert describe_round_trip(snapshot({})) == []


def test_status_warns_of_edge_cuts_and_says_why_the_leader_stays():
    changes = {
        "sequencer-0/conductor": {"edge_problems": ["a port is cut"]},
        "sequencer-1/conductor": {"stays_because": "no other group would do better"},
    }
    assert describe_leadership_warnings(snapshot(changes)) == [
        "WARNING: sequencer-0: a port is cut",
        "WARNING: sequencer-1: it remains the leader, because no other group would do better",
    ]
    assert describe_leadership_warnings(snapshot({})) == []


def test_status_warns_only_of_starved_conductors():
    (warning,) = describe_stalls(snapshot({"sequencer-2/conductor": {"raft": {"stall_ms": 400}}}))
    assert warning.startswith("WARNING: sequencer-2: starved of CPU, with stalls of up to 400 ms")
    assert describe_stalls(snapshot({"conductor": {"raft": {"stall_ms": 60}}})) == []
