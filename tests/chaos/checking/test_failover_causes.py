"""Tests for the drills' check of each failover's trace."""

import sys
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.checking.failover_causes import expected_causes
from flashblocks.chaos.drills import commands
from flashblocks.chaos.drills.catalogue import DRILLS
from flashblocks.chaos.drills.commands import OperationFault
from flashblocks.chaos.expectation import StreamExpectation
from flashblocks.chaos.history import DrillStarted, FailoverTraced
from flashblocks.chaos.target import DrillError, DrillTarget
from tests.support.endpoints import write_endpoints

BUILDER = ("unhealthy", "builder", "connection lost")
PLANNED = ("transfer", "", "requested by an operator")


def test_every_drill_that_may_change_the_leader_expects_a_cause():
    assert [drill.name for drill in DRILLS if expected_causes(drill.name) is None] == []
    without_cause = {drill.name for drill in DRILLS if not expected_causes(drill.name)}
    unnoticed = {drill.name for drill in DRILLS if drill.expect is StreamExpectation.UNAFFECTED}
    clocks = {drill.name for drill in DRILLS if drill.name.startswith("clock-")}
    transferring = {"rollout", "scale"}
    unnoticed = {name for name in unnoticed if not name.endswith("-leader-killed")} - transferring
    assert without_cause == unnoticed | clocks | {"rewind"}


@pytest.mark.parametrize(
    ("drill", "failovers", "expected"),
    [
        ("kill-builder", [(*BUILDER, 100.0, 100.0)], []),
        ("kill-builder", [(*PLANNED, 100.0, 100.0), (*BUILDER, 100.0, 90.0)], []),
        ("kill-builder", [(*BUILDER, 100.0, 89.0)], ["the stages cover 89 of 100 ms"]),
        (
            "kill-op-node",
            [(*BUILDER, 9.0, 9.0)],
            ["expected unhealthy: op-node; got unhealthy: builder: connection lost"],
        ),
        ("hang-conductor", [(*PLANNED, 9.0, 9.0)], ["expected leader lost: conductor; got transfer: " + PLANNED[2]]),
        ("transfer", [("", "", "", 0.0, 0.0)], ["the leader changed, but no failover was traced"]),
        ("kill-follower-builder", [(*PLANNED, 9.0, 9.0)], []),
        ("rollout", [(*BUILDER, 9.0, 9.0)], ["expected transfer; got unhealthy: builder: connection lost"]),
        ("rollout", [(*BUILDER, 9.0, 9.0, True)], []),
        (
            "backup-leader-killed",
            [(*BUILDER, 9.0, 9.0, True)],
            ["expected leader lost: conductor; got unhealthy: builder: connection lost"],
        ),
    ],
)
def test_verdict_checks_cause_and_coverage(drill, failovers, expected):
    header = DrillStarted(at=0.0, drill=drill, count=1, seed=1, tps=0.0, expect=StreamExpectation.CONTINUES, bound=None)
    violations = evaluate([header, *(FailoverTraced(1.0, 1, *each) for each in failovers)]).violations
    prefix = "wrong trace: fault 1: "
    assert [text.removeprefix(prefix) for text in violations if text.startswith(prefix)] == expected


def test_failovers_with_another_cause_are_reported():
    expect = StreamExpectation.UNAFFECTED
    header = DrillStarted(at=0.0, drill="scale", count=1, seed=1, tps=0.0, expect=expect, bound=None)
    result = evaluate([header, *(FailoverTraced(1.0, 1, *each, 9.0, 9.0) for each in (BUILDER, PLANNED))])
    assert result.other_failovers == ["fault 1: unhealthy: builder: connection lost"]


@pytest.mark.parametrize(("line", "is_skipped"), [("a: transferring leadership", False), ("a: restarting", True)])
async def test_operation_records_whether_it_transferred_leadership(line, is_skipped):
    target = SimpleNamespace(endpoints=lambda: SimpleNamespace(name="test"))
    fault = OperationFault(target, [line], program=(sys.executable, "-Sc", "import sys; sys.stderr.write(sys.argv[1])"))
    await fault.inject()
    await fault.lift()
    assert fault.skipped_transfer == is_skipped


@pytest.mark.parametrize("statuses", [[(1, 1)], [(3, None), (3, 2), (3, 3)]])
async def test_operation_kills_no_leader_that_is_still_taking_over(statuses, monkeypatch, tmp_path):
    leaders = [
        (
            SimpleNamespace(name=f"answer {number}"),
            Status(
                component="conductor",
                epoch=epoch,
                publishing=True,
                last_failover=traced and SimpleNamespace(epoch=traced),
            ),
        )
        for number, (epoch, traced) in enumerate(statuses)
    ]
    killed = []
    monkeypatch.setattr(commands, "select_victims", lambda groups, actors: killed.extend(groups))
    monkeypatch.setattr(commands, "SignalFault", lambda *arguments: AsyncMock())
    write_endpoints(tmp_path / "endpoints.json")
    target = DrillTarget(tmp_path / "endpoints.json")
    monkeypatch.setattr(target, "find_leader", AsyncMock(side_effect=leaders))
    fault = OperationFault(target, ["backup"], "copying", program=("sh", "-c", "echo copying >&2"))
    await fault.inject()
    await fault.lift()
    assert killed == [leaders[-1][0]]


async def test_operation_fails_if_no_leader_takes_over(monkeypatch, tmp_path):
    monkeypatch.setattr(commands, "LEADER_S_MAX", 0.0)
    write_endpoints(tmp_path / "endpoints.json")
    target = DrillTarget(tmp_path / "endpoints.json")
    fault = OperationFault(target, ["backup"], "copying", program=("sh", "-c", "exec >&-; echo copying >&2"))
    fault._follow = follow = Mock(wraps=fault._follow)
    await fault.inject()
    with pytest.raises(DrillError, match="no leader has taken over"):
        await fault.lift()
    (process,) = follow.call_args.args
    await process.wait()
