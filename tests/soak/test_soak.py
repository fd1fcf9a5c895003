"""Soak test with random faults on a real cluster. It takes five minutes; FLASHBLOCKS_SOAK_FAULTS sets the count."""

import itertools
import os
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.status import Failover, Status
from flashblocks.chaos.api import ClusterError, Schedule
from flashblocks.chaos.drill_cluster import drill_cluster
from flashblocks.chaos.history import FailoverTraced
from flashblocks.chaos.runner import DrillOptions
from flashblocks.chaos.schedules.steps import Excused, Transfer
from flashblocks.chaos.soak import COUNT_DEFAULT, format_soak_result, soak
from flashblocks.chaos.soak_resources import ResourceGrowth
from flashblocks.chaos.target import DrillTarget
from tests.chaos.schedules.electing_cluster import ElectingCluster, electing_chain
from tests.chaos.scripted_cluster import ScriptedCluster
from tests.support.seeds import SEED
from tests.support.waiting import wait_until

FAULTS = int(os.environ.get("FLASHBLOCKS_SOAK_FAULTS", COUNT_DEFAULT))
FAULT_S_MAX = 60
START_S = 300
# The most that a process grew in a run of 100 faults was 29 MiB with an EVM, 11 as a conductor, and otherwise 6.
WARMUP_MIB_MAX = {"rpc": 40, "builder": 40, "fallback-el": 40, "conductor": 20}
OTHER_WARMUP_MIB_MAX = 10
GROWTH_MIB_PER_HOUR_MAX = 10  # see "Long runs" in docs/maintainers/benchmarks.md
DESCRIPTORS_GROWN_MAX = 25  # a group that begins to lead opens up to 11


def is_leaking(process):
    warmup_mib = next((mib for role, mib in WARMUP_MIB_MAX.items() if role in process.name), OTHER_WARMUP_MIB_MAX)
    allowed_mib = warmup_mib + GROWTH_MIB_PER_HOUR_MAX * process.lived_s / 3600
    return (
        process.resident_mib_last - process.resident_mib_warm > allowed_mib
        or process.descriptors_last - process.descriptors_warm > DESCRIPTORS_GROWN_MAX
    )


@pytest.mark.parametrize(
    ("name", "mib", "descriptors", "expected"),
    [("rpc-0", 29, 11, False), ("rpc-0", 45, 0, True), ("proxy-0", 12, 0, True), ("proxy-0", 0, 26, True)],
)
def test_growth_beyond_the_allowance_is_a_leak(name, mib, descriptors, expected):
    assert is_leaking(ResourceGrowth(name, 1, 500, 0, mib, mib, 0, descriptors, descriptors)) == expected


@pytest.fixture
def only_transfers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("flashblocks.chaos.schedules.schedule.KINDS", {"transfer": Transfer})
    monkeypatch.setattr("flashblocks.chaos.schedules.schedule.PAUSE_S_MIN", 0)
    monkeypatch.setattr("flashblocks.chaos.schedules.schedule.PAUSE_S_MAX", 0)


@pytest.mark.usefixtures("only_transfers")
def test_soak_plays_its_count_and_keeps_the_schedule_if_the_cluster_does_not_recover(tmp_path, monkeypatch):
    options = DrillOptions(count=3, seed=5, tps=0)
    with electing_chain(tmp_path) as chain:
        soak_result = soak(chain, options, print)
        assert (soak_result.result.verdict, soak_result.faults) == ("pass", {"transfer conductor": 3})
        assert not list(tmp_path.glob("soak-*"))

        def break_the_cluster(text):
            monkeypatch.setattr("flashblocks.chaos.chain.HEALTHY_S_MAX", 0)
            chain.target.refuses_transfers = chain.target.is_broken = True

        with pytest.raises(ClusterError, match="not healthy"):
            soak(chain, options, break_the_cluster)
    kept = Schedule.load(*tmp_path.glob("soak-*/schedule.json"))
    assert (kept.seed, [bool(step.skipped) for step in kept.steps]) == (5, [False, True, True])


@pytest.mark.usefixtures("only_transfers")
def test_group_may_stay_unhealthy_only_if_it_was_so_before_the_soak(tmp_path, monkeypatch):
    degraded = {"sequencer-2"}
    conductor_status = ElectingCluster.conductor_status

    async def with_health(cluster, group):
        health = "builder is down" if group.name in degraded else "healthy"
        return msgspec.structs.replace(await conductor_status(cluster, group), health=health)

    async def status(*_):
        return Status()

    def degrade_another(text):
        monkeypatch.setattr("flashblocks.chaos.chain.HEALTHY_S_MAX", 0)
        degraded.add("sequencer-1")

    monkeypatch.setattr(ElectingCluster, "conductor_status", with_health)
    monkeypatch.setattr(ElectingCluster, "status", status)
    monkeypatch.setattr(ElectingCluster, "_problems", DrillTarget._problems)
    with electing_chain(tmp_path) as chain:
        assert soak(chain, DrillOptions(count=1, tps=0), print).result.verdict == "pass"
        with pytest.raises(ClusterError, match=r"s: sequencer-1 is unhealthy \(builder is down\);"):
            soak(chain, DrillOptions(count=1, tps=0), degrade_another)


@pytest.mark.usefixtures("only_transfers")
@pytest.mark.parametrize(
    ("covered_ms", "violations"),
    [
        (100.0, []),
        (50.0, ["wrong trace: fault 1: the stages cover 50 of 100 ms"]),
        (None, ["wrong trace: fault 1: the leader changed, but no failover was traced"]),
    ],
)
def test_soak_checks_each_failovers_trace(tmp_path, monkeypatch, covered_ms, violations):
    cause = {"cause": "transfer", "failed_component": "", "reason": "", "trace_id": ""}
    failover = covered_ms and Failover(epoch=2, to="sequencer-1", took_ms=100, steps_ms={"elect": covered_ms}, **cause)
    conductor_status = ElectingCluster.conductor_status
    numbers = itertools.count()

    async def with_trace(cluster, group):
        status = await conductor_status(cluster, group)
        own = {"owner": group.name, "publishing": True, "number": next(numbers), "index": 0, "last_failover": failover}
        return msgspec.structs.replace(status, **own) if status.active else status

    async def stream(cluster, record):
        def in_epoch(event):
            record(msgspec.structs.replace(event, epoch=cluster.epoch))

        await ScriptedCluster.stream(cluster, in_epoch)

    def transfer_and_wait_for_the_trace(step, chain, victim):
        chain.transfer()
        wait_until(lambda: any(isinstance(event, FailoverTraced) for event in chain._faults.recorder.history))

    monkeypatch.setattr(ElectingCluster, "conductor_status", with_trace)
    monkeypatch.setattr(ElectingCluster, "stream", stream)
    monkeypatch.setattr(Transfer, "inject", transfer_and_wait_for_the_trace)
    with electing_chain(tmp_path) as chain:
        assert soak(chain, DrillOptions(count=1, tps=0), print).result.violations == violations


@pytest.mark.usefixtures("only_transfers")
def test_soak_takes_any_count_and_reports_the_skipped_steps(tmp_path, monkeypatch):
    def inject(step, chain, victim):
        raise Excused("another fault is in effect")

    monkeypatch.setattr("flashblocks.chaos.soak.DRAWN_MAX", 2)
    monkeypatch.setattr(Transfer, "inject", inject)
    progress = []
    with electing_chain(tmp_path) as chain:
        soak_result = soak(chain, DrillOptions(count=10**9, tps=0), progress.append)
    assert "has only 2 faults" in progress[0]
    assert "skipped steps: 2" in format_soak_result(soak_result)


@pytest.mark.cluster
@pytest.mark.release
@pytest.mark.timeout(START_S + FAULTS * FAULT_S_MAX)
def test_random_faults_violate_no_guarantee_and_leak_no_resources(monkeypatch):
    root = Path(f"/tmp/fb-soak-{os.getpid()}")  # a short path, because Ray's socket paths are limited to 107 bytes
    monkeypatch.setenv("FLASHBLOCKS_RUN_ROOT", str(root))
    root.mkdir(mode=0o700)
    with drill_cluster(None, print) as chain:
        soak_result = soak(chain, DrillOptions(count=FAULTS, seed=SEED + 1, tps=10.0), print)
    print(format_soak_result(soak_result))
    assert soak_result.result.violations == [], "safety: the history violates a guarantee"
    assert soak_result.result.verdict == "pass", soak_result.result.doubts
    assert len(soak_result.result.faults) >= FAULTS  # a transfer may be tried twice
    assert all(run.leader for run in soak_result.result.runs)
    assert list(filter(is_leaking, soak_result.growth)) == []
