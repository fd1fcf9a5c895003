"""The verdict and the calls of the chaos API while a host or a group stays down, against a scripted cluster."""

import asyncio
import json
import math

import msgspec
import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.actors.hosts import fault_requests
from flashblocks.chaos import chain as chain_module
from flashblocks.chaos import recorder
from flashblocks.chaos.api import ClusterError, Schedule
from flashblocks.chaos.checking import fault_durations
from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.drills.definition import Drill
from flashblocks.chaos.faults import custom
from flashblocks.chaos.faults.process import Victim
from flashblocks.chaos.history import ConnectionChanged, InstancesDown, ObservedBlock, RecordingEnded
from flashblocks.chaos.observers import ChainObserver
from flashblocks.chaos.reports.result_store import load_results
from flashblocks.chaos.runner import DrillOptions, DrillRunner
from flashblocks.chaos.schedules import player
from flashblocks.chaos.schedules.steps import Hang
from flashblocks.chaos.soak import soak
from tests.chaos.histories import drill_started, failover, seen
from tests.chaos.scripted_cluster import NotedFault, ScriptedCluster, scripted_chain

GROUP = "sequencer-1"
HOST = "host-1"
CHECKED = drill_started(count=0)


class Infrastructure(ChainObserver):
    """Gives each group a host, and takes groups down. It also collects the chain's warnings."""

    def __init__(self, target, monkeypatch):
        self.silent = set()
        self.warnings = []
        self._path = target.endpoints_path
        self._instances = {each.process.rpc: each.instance for each in target.endpoints().components()}
        self._write(lost=())

        async def component_status(cluster, entry):
            return None if entry.instance in self.silent else Status()

        async def head(cluster, url):
            return None if self._instances[url] in self.silent else 2**60

        async def is_in_sync(cluster, group):
            return group.name not in self.silent

        async def _problems(cluster):
            return [f"{group.name} is not in sync" for group in cluster.groups() if group.name in self.silent]

        for method in (component_status, head, is_in_sync, _problems):
            monkeypatch.setattr(ScriptedCluster, method.__name__, method)

    def on_warning(self, text):
        self.warnings.append(text)

    def stop_group(self):
        self.silent.add(GROUP)

    def lose_agent(self):
        self._write(lost=[HOST])

    def lose_host(self):
        self.stop_group()
        self.lose_agent()

    def _write(self, lost):
        endpoints = json.loads(self._path.read_text()) | {"hosts": [], "ray_address": "head-host:6379"}
        for number, group in enumerate(endpoints["groups"]):
            host = f"host-{number}"
            entry = {"address": host, "for": "sequencer", "alive": host not in lost, "instances": [group["name"]]}
            endpoints["hosts"].append(entry)
            for process in group["actors"].values():
                process |= {"host": host, "pid": 0 if host in lost else process["pid"]}
        self._path.with_name("draft").write_text(json.dumps(endpoints))
        self._path.with_name("draft").replace(self._path)


@pytest.fixture
def infrastructure(target, monkeypatch):
    monkeypatch.setattr(fault_durations, "EFFECTIVE_MS_MIN", 0)
    return Infrastructure(target, monkeypatch)


@pytest.fixture
def chain(target, infrastructure, monkeypatch):
    with scripted_chain(target.endpoints_path, monkeypatch, [infrastructure]) as chain:
        yield chain


def groups_read(report):
    return {event.source.partition("/")[0] for event in report.history if isinstance(event, ObservedBlock)}


def assert_checked_without_the_group(report):
    result = report.result
    assert (result.down, groups_read(report)) == ([GROUP], {f"sequencer-{number}" for number in (0, 2, 3, 4)})
    assert result.honoured == result.preconfirmations > 0
    assert f"down at the end, so not observed: {GROUP} (host {HOST})" in repr(report)


def test_host_that_is_lost_unexpectedly_is_a_fault_and_the_survivors_are_checked(chain, infrastructure, tmp_path):
    with chain.checked() as report:
        infrastructure.lose_host()
    assert repr(report).startswith("PASS: 1 fault,") and f"taken down by other means: {HOST}" in repr(report)
    assert_checked_without_the_group(report)
    assert infrastructure.warnings == [f"lost, and not checked: {GROUP} (host {HOST})"]
    assert "so not observed" in report.save(tmp_path / "report").read_text()
    assert [result for _, _, result in load_results(tmp_path / "report")] == [report.result]


def test_checked_begins_and_ends_with_a_lost_host(chain, infrastructure):
    infrastructure.lose_host()
    with chain.checked() as report:
        pass
    assert repr(report).startswith("PASS: 0 faults")
    assert_checked_without_the_group(report)


def test_built_in_drill_does_not_pass_if_a_host_is_lost(chain, infrastructure):
    def lose_host(context):
        infrastructure.lose_host()
        return NotedFault(hold_s=0)

    running = DrillRunner(chain, Drill(name="noted", title="", row="", fault=lose_host), DrillOptions(count=1), print)
    running.run()
    assert running.report.result.verdict == "inconclusive"
    assert running.report.result.doubts == [f"unfinished: {GROUP} stayed down; repeat the drill once all hosts are up"]


def test_soak_fails_if_a_lost_host_does_not_return(chain, infrastructure, monkeypatch, tmp_path):
    def lose_host(player):
        infrastructure.lose_host()
        monkeypatch.setattr(chain_module, "HEALTHY_S_MAX", 0)

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(player.Player, "play", lose_host)
    with pytest.raises(ClusterError, match=f"{GROUP} is not in sync"):
        soak(chain, DrillOptions(count=1), print)


def test_host_whose_components_respond_is_not_lost(chain, infrastructure):
    with chain.checked() as report:
        infrastructure.lose_agent()
    assert report.passed and not report.result.down and GROUP in groups_read(report)


def test_group_that_stays_down_on_a_running_host_fails_but_is_checked(chain, infrastructure, monkeypatch):
    with pytest.raises(ClusterError, match=f"{GROUP} is not in sync"), chain.checked() as report:
        monkeypatch.setattr(chain_module, "HEALTHY_S_MAX", 0)
        infrastructure.stop_group()
    assert report.result.verdict == "fail" and report.result.honoured == report.result.preconfirmations > 0
    assert report.result.doubts == [f"the chain of {GROUP}/fallback-el, {GROUP}/builder was not read"]


@pytest.mark.parametrize(
    "name", [lambda chain: chain.groups()[1], lambda chain: [chain.groups()[1].host], lambda chain: HOST]
)
def test_what_the_test_names_may_stay_down(chain, infrastructure, name):
    with chain.checked(may_be_down=name(chain)) as report:
        infrastructure.stop_group()
    assert report.passed and not infrastructure.warnings
    assert_checked_without_the_group(report)


def test_group_that_may_be_down_is_checked_if_it_is_up(chain, infrastructure):
    infrastructure.stop_group()
    with chain.checked(may_be_down=GROUP) as report:
        infrastructure.silent.clear()
    assert report.passed and not report.result.down and GROUP in groups_read(report)


def test_fault_of_what_may_be_down_lasts_until_the_verdict(chain, infrastructure):
    with chain.checked(may_be_down=HOST) as report:
        chain.fault("unplug", inject=infrastructure.stop_group, lift=infrastructure.silent.clear, target=HOST)
    assert repr(report).startswith("PASS: 1 fault,") and not infrastructure.silent
    assert_checked_without_the_group(report)


def test_fault_that_lasts_until_the_verdict_must_not_have_ended_early(chain, infrastructure):
    class CutShort(NotedFault):
        async def lift(self):
            raise ClusterError("the fault ended early")

    fault = CutShort()
    fault.victims = [Victim(GROUP, "", 0)]
    with pytest.raises(ClusterError, match="ended early"), chain.checked(may_be_down=GROUP) as report:
        chain.inject(fault)
    assert report.violations == ["given up: the fault ended early"] and not report.result.doubts


def test_built_in_drill_waits_for_a_victim_whose_host_is_lost(chain, infrastructure):
    class Reboot(NotedFault):
        async def recovered(self, run):
            infrastructure.lose_host()
            await chain.target.wait_for_actor(GROUP, "conductor", 0, 0.3)

    drill = Drill(name="noted", title="", row="", fault=lambda context: Reboot(hold_s=0))
    with pytest.raises(ClusterError, match=f"{GROUP}/conductor .* is not running"):
        DrillRunner(chain, drill, DrillOptions(count=1), print).run()


def test_host_must_return_after_the_users_fault_is_lifted(chain, infrastructure, monkeypatch):
    monkeypatch.setattr(custom, "RESTORED_S_MAX", 0.3)
    with pytest.raises(ClusterError, match=f"{GROUP}/conductor .* is not running"), chain.checked() as report:
        chain.fault("reboot", inject=infrastructure.lose_host, lift=lambda: None, target=HOST)
    assert report.result.verdict == "fail"


def test_users_fault_without_lift_may_lose_a_host_for_good(chain, infrastructure):
    with chain.checked() as report:
        chain.fault("terminate", inject=infrastructure.lose_host, target=HOST)
    assert repr(report).startswith("PASS: 1 fault,")
    assert_checked_without_the_group(report)


@pytest.mark.parametrize("error", [AssertionError, pytest.fail.Exception])
@pytest.mark.parametrize("is_host_lost", [False, True])
def test_chain_is_checked_after_the_users_own_failure(chain, infrastructure, error, is_host_lost):
    with pytest.raises(error), chain.checked() as report:
        if is_host_lost:
            infrastructure.lose_host()
        raise error("my invariant")
    (violation,) = report.violations
    assert violation.startswith("given up: ") and "my invariant" in violation and not report.result.doubts
    assert report.result.honoured == report.result.preconfirmations > 0


@pytest.mark.parametrize("does_the_user_fail", [False, True])
def test_loss_is_found_while_a_host_is_down(chain, infrastructure, monkeypatch, does_the_user_fail):
    read_blocks = ScriptedCluster.read_blocks

    async def read_without_first_transaction(*arguments):
        first, *others = await read_blocks(*arguments)
        return [msgspec.structs.replace(first, transactions=()), *others]

    monkeypatch.setattr(ScriptedCluster, "read_blocks", read_without_first_transaction)
    try:
        with chain.checked() as report:
            infrastructure.lose_host()
            assert not does_the_user_fail
    except AssertionError:
        assert does_the_user_fail
    assert (report.result.verdict, report.result.broken) == ("fail", 1)


def test_nothing_passes_if_no_node_can_be_read(chain, infrastructure, monkeypatch):
    monkeypatch.setattr(recorder, "SETTLE_S_MAX", 0.01)
    with pytest.raises(ClusterError), chain.checked(may_be_down=chain.hosts()) as report:
        infrastructure.silent.update(group.name for group in chain.groups())
    assert not report.passed and report.result.unchecked == report.result.preconfirmations > 0


@pytest.mark.parametrize(
    "aim",
    [
        lambda chain: chain.kill(GROUP),
        lambda chain: chain.hang(f"{GROUP}/builder"),
        lambda chain: chain.power_off(HOST),
        lambda chain: chain.transfer(GROUP),
        lambda chain: chain.groups()[1].actor("builder"),
    ],
)
def test_fault_of_a_lost_host_fails_without_waiting_and_names_it(chain, infrastructure, monkeypatch, aim):
    monkeypatch.setattr(chain_module, "HEALTHY_S_MAX", math.inf)
    chain.inject(NotedFault(), seconds=86_400)  # which other waits outlast
    infrastructure.lose_host()
    with pytest.raises(ClusterError, match=rf"{GROUP} \(host {HOST}\): the host is down"):
        aim(chain)


def test_silent_host_is_known_as_lost_before_the_controller_reports_it(chain, infrastructure, monkeypatch):
    async def ask_at(path, host, *_):
        if host == HOST:
            await asyncio.Event().wait()

    monkeypatch.setattr(fault_requests, "ask_at", ask_at)
    monkeypatch.setattr(fault_requests, "AGENT_SILENT_S_MAX", 0.01)
    assert chain.groups()[1] in chain.followers()
    infrastructure.stop_group()
    assert chain.groups()[1] not in chain.followers()
    with pytest.raises(ClusterError, match="the host is down"):
        chain.kill(GROUP)


def test_schedule_skips_a_step_that_is_aimed_at_a_lost_host(chain, infrastructure, monkeypatch):
    monkeypatch.setattr(player, "LEADER_S_MAX", 0)
    infrastructure.on_play = lambda *_: infrastructure.lose_host()  # once the groups have their roles
    (step,) = chain.play(Schedule(seconds=0.01, steps=(Hang(at=0, role="follower-1", seconds=0.01),))).steps
    assert step.hit == GROUP and "the host is down" in step.skipped


def test_group_on_a_lost_host_is_no_follower(chain, infrastructure):
    infrastructure.lose_host()
    assert [group.name for group in chain.followers()] == ["sequencer-2", "sequencer-3", "sequencer-4"]
    assert (len(chain.groups()), chain.groups()[1].host.name, chain.hosts()[1].instances) == (5, HOST, (GROUP,))


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda chain: chain.checked(may_be_down="host-9"), "no host, group .* named 'host-9'; choose from .*host-4"),
        (lambda chain: chain.power_off("head-host"), "head runs no component"),
        (lambda chain: chain.power_off([]), "nothing to power off"),
        (lambda chain: chain.power_off(HOST, seconds=0), "greater than 0"),
    ],
)
def test_bad_argument_is_rejected(chain, call, message):
    with pytest.raises(ValueError, match=message):
        call(chain)


@pytest.mark.parametrize(("down", "verdict"), [("sequencer-2", "pass"), ("sequencer-3", "inconclusive")])
def test_only_an_observer_of_what_was_down_may_never_connect(down, verdict):
    never_connected = ConnectionChanged(101.0, "sequencer-2/conductor", False)
    result = evaluate([*failover(CHECKED), never_connected, InstancesDown(101.0, {down: ""})])
    assert (result.unobserved, result.verdict) == (["sequencer-2/conductor"], verdict)


@pytest.mark.parametrize(
    ("down", "goes_on", "verdict"),
    [(["proxy-0"], True, "pass"), (["proxy-2"], True, "inconclusive"), (["proxy-0", "proxy-1"], False, "inconclusive")],
)
def test_proxy_that_is_down_may_be_silent_while_another_is_not(down, goes_on, verdict):
    end = [seen(110.0, 5, 9, "proxy-1 text", 0), InstancesDown(110.1, dict.fromkeys(down, "")), RecordingEnded(110.2)]
    assert evaluate([*failover(CHECKED), *end, *[seen(110.3, 6, 0, "proxy-1 text", 0)] * goes_on]).verdict == verdict
