"""Each fault of the chaos API, alone and in every pair, checked by what an outsider sees of a real cluster.

The cluster has three groups, so the stream needs every link and process that the faults do not name.
"""

import contextlib
import itertools
import json
import math
import re
import subprocess
import threading
import time

import psutil
import pytest
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect as subscribe

from flashblocks.chaos.api import ClusterError, connect
from flashblocks.chaos.faults.network import partition_skip_reason
from flashblocks.chaos.faults.operator_actions import DisableBuilder, OperatorRewind
from flashblocks.chaos.faults.outages import RayKill, TransferToUnready
from flashblocks.chaos.faults.process import KillAtFlashblock
from tests.support.process_leaks import no_leaked_processes
from tests.support.waiting import wait_until
from tests.system.command_line import NAME, running_cluster
from tests.system.private_cluster import call

KINDS = ("kill", "hang", "partition", "transfer")
CASES = [
    *((kind,) for kind in KINDS),
    *itertools.product(KINDS, KINDS, ("same", "other")),
]
ON_EVERY_COMMIT = {
    ("partition", "kill", "other"),
    ("partition", "kill", "same"),
    ("hang", "hang", "same"),
    ("kill", "hang", "same"),
    ("transfer", "partition", "same"),
}
NEW_FLASHBLOCKS = 3
SILENCE_S = 1.0
REWOUND_BLOCKS = 4

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]


class Outsider:
    """Observes processes through /proc, connections through `ss`, and the stream as a subscriber."""

    def __init__(self, endpoints_path, stream):
        self._endpoints_path = endpoints_path
        self._flashblocks = 0
        self.reader = threading.Thread(target=self._read, args=(stream,))
        self.reader.start()

    def _read(self, stream):
        with contextlib.suppress(ConnectionClosed):
            for _ in stream:
                self._flashblocks += 1

    def groups(self):
        return {group["name"]: group["actors"] for group in json.loads(self._endpoints_path.read_text())["groups"]}

    def pids(self):
        return {(name, actor): each["pid"] for name, own in self.groups().items() for actor, each in own.items()}

    def states(self):
        """Return the pid of each component that has a process, and whether that is stopped."""
        found = {}
        for component, pid in self.pids().items():
            with contextlib.suppress(psutil.NoSuchProcess):
                if pid and (status := psutil.Process(pid).status()) != psutil.STATUS_ZOMBIE:
                    found[component] = pid, status == psutil.STATUS_STOPPED
        return found

    def leads(self, group):
        return call(self.groups()[group]["conductor"]["rpc"], "conductor_leader")

    def has_flashblocks(self):
        count = self._flashblocks
        time.sleep(SILENCE_S)
        return self._flashblocks >= count + NEW_FLASHBLOCKS

    def is_silent(self):
        count = self._flashblocks
        time.sleep(SILENCE_S)
        return self._flashblocks == count

    def received_bytes(self):
        """Return the bytes that each connection between two groups has delivered, by those groups and its addresses."""
        groups = {pid: group for (group, _), pid in self.pids().items()}
        listing = subprocess.run(["ss", "-HOtinp", "state", "connected"], capture_output=True, text=True, check=True)
        ends = {}
        for line in listing.stdout.splitlines():
            if (pid := re.search(r"pid=(\d+)", line)) and int(pid[1]) in groups:
                received = re.search(r"bytes_received:(\d+)", line)
                ends[tuple(line.split()[3:5])] = groups[int(pid[1])], int(received[1]) if received else 0
        return {
            (frozenset((group, ends[far, near][0])), near, far): count
            for (near, far), (group, count) in ends.items()
            if (far, near) in ends and ends[far, near][0] != group
        }

    def links_since(self, before):
        """Return the pairs of groups between which data has arrived."""
        return {key[0] for key, count in self.received_bytes().items() if count > before.get(key, 0)}


class Experiment:
    """Injects faults, and keeps the state that they should produce."""

    def __init__(self, chain, outsider):
        self.chain = chain
        self.outsider = outsider
        self.first_pids = outsider.pids()
        self.killed = []
        self.lasting = []  # (kind, group, fault)
        self.names = []
        self.held_ms_min = {}
        self._injected = {}

    def groups_under(self, kind):
        return {group for each, group, _ in self.lasting if each == kind}

    def inject(self, kind, group):
        if kind == "transfer":
            self._transfer(group)
        else:
            fault = (
                self.chain.partition(group) if kind == "partition" else getattr(self.chain, kind)(group, "conductor")
            )
            self._injected[fault] = len(self.names), time.monotonic()
            self.names.append(f"{kind} {group}" + "/conductor" * (kind != "partition"))
            if kind == "kill":
                self.killed.append(group)
                self.lasting = [each for each in self.lasting if each[:2] != ("hang", group)]
            else:
                self.lasting.append((kind, group, fault))

    def _transfer(self, group):
        self.check()  # the earlier fault has deposed its victim
        if group in self.groups_under("hang") | self.groups_under("partition"):
            with pytest.raises(ClusterError):
                self.chain.transfer(group)
        else:
            assert self.chain.transfer(group).name == group
            assert self.outsider.leads(group)

    def lift_last(self):
        *_, fault = self.lasting.pop()
        position, injected_at = self._injected[fault]
        self.held_ms_min[position] = 1000 * (time.monotonic() - injected_at)
        fault.lift()

    def check(self):
        outsider = self.outsider
        hung, isolated = self.groups_under("hang"), self.groups_under("partition")
        free = outsider.groups().keys() - hung - isolated
        traffic = outsider.received_bytes()
        expected = {
            (group, actor): (actor == "conductor" and group in self.killed, actor == "conductor" and group in hung)
            for group, actor in self.first_pids
        }

        def has_expected_processes():
            states = outsider.states().items()
            return {key: (pid != self.first_pids[key], is_stopped) for key, (pid, is_stopped) in states} == expected

        wait_until(has_expected_processes, f"only {self.killed} restarted, and only {hung} stopped")
        if len(free) < 2:
            wait_until(outsider.is_silent, "the stream stops without a quorum")
        else:
            wait_until(outsider.has_flashblocks, f"{free} are a quorum")
            wait_until(lambda: free <= set().union(*outsider.links_since(traffic)), f"{free} are connected")
        assert isolated.isdisjoint(set().union(*outsider.links_since(traffic))), "data has crossed the partition"
        assert has_expected_processes()


@pytest.fixture(scope="module", autouse=True)
def no_process_is_left_behind():
    """Check only at the end, because the faults replace processes of the shared cluster."""
    with no_leaked_processes():
        yield


@pytest.fixture(scope="module")
def three_groups():
    with running_cluster("--groups", 3, "--proxies", 1, "--no-page", name=f"{NAME}-e") as started:
        yield started


@pytest.fixture
def experiment(three_groups):
    with connect(three_groups.name) as chain:
        chain.wait_until_healthy()
        with subscribe(chain.stream_urls[0], proxy=None) as stream:
            outsider = Outsider(three_groups.root / three_groups.name / "endpoints.json", stream)
            yield Experiment(chain, outsider)
        outsider.reader.join()


def as_parameter(case):
    marks = [pytest.mark.extended if case in ON_EVERY_COMMIT else pytest.mark.release]
    if "partition" in case:
        marks.append(pytest.mark.skipif(partition_skip_reason(None) is not None, reason="needs root and nft"))
    return pytest.param(case, marks=marks, id="-".join(case))


@pytest.mark.parametrize("case", [as_parameter(case) for case in CASES])
def test_faults_have_their_effects_and_no_others(experiment, case):
    chain = experiment.chain
    with chain.checked(tps=5) as report:
        leader = chain.leader().name
        follower, other = (group.name for group in chain.followers())
        first = follower if case[0] == "transfer" else leader
        experiment.inject(case[0], first)
        if case[1:]:
            experiment.inject(case[1], first if case[2] == "same" else other)
        experiment.check()
        while experiment.lasting:
            experiment.lift_last()
            experiment.check()
    assert not report.violations, report
    faults = [each for each in report.result.faults if not each.fault.startswith("transfer")]
    assert [each.fault for each in faults] == experiment.names
    for position, held_ms_min in experiment.held_ms_min.items():
        assert faults[position].held_ms >= held_ms_min - 1


def lasting(fault):
    fault.hold_s = math.inf
    return fault


def entries(chain):
    """Return the entries of the leader and of a follower in endpoints.json."""
    leader = chain.leader().name
    return sorted(chain.target.groups(), key=lambda group: group.name != leader)[:2]


@pytest.mark.release
@pytest.mark.parametrize(
    "create",
    [
        pytest.param(lambda target, leader: RayKill(target, leader, "conductor"), id="ray-kill"),
        pytest.param(lambda target, leader: KillAtFlashblock(target, leader, 0.5), id="kill-at-flashblock"),
    ],
)
def test_kills_of_the_drills_replace_only_the_conductor(experiment, create):
    chain = experiment.chain
    leader, _ = entries(chain)
    chain.inject(create(chain.target, leader))
    experiment.killed.append(leader.name)
    experiment.check()


@pytest.mark.release
def test_builder_stays_switched_off_until_the_last_fault_ends(experiment):
    chain = experiment.chain
    leader, _ = entries(chain)

    def mode():
        return call(leader.actors["rollup-boost"].debug, "debug_getExecutionMode")["execution_mode"]

    with chain.inject(lasting(DisableBuilder(chain.target, leader))):
        chain.inject(DisableBuilder(chain.target, leader)).lift()
        assert mode() == "disabled"
    assert mode() == "enabled"


@pytest.mark.release
def test_transfer_to_an_unready_group_stops_its_op_node_and_passes_on(experiment):
    chain = experiment.chain
    leader, successor = entries(chain)
    with chain.inject(lasting(TransferToUnready(chain.target, leader, successor))):
        wait_until(lambda: experiment.outsider.states()[successor.name, "op-node"][1])
        assert chain.leader().name != successor.name
    experiment.check()


@pytest.mark.release
def test_rewind_replaces_a_sealed_block(experiment):
    chain = experiment.chain
    leader, _ = entries(chain)
    builder = leader.actors["builder"].rpc
    wait_until(lambda: int(call(builder, "eth_blockNumber"), 16) > REWOUND_BLOCKS)
    sent = chain.call("eth_sendTransaction", {"from": chain.accounts[0].address, "to": chain.accounts[1].address})
    wait_until(lambda: call(builder, "eth_getTransactionCount", chain.accounts[0].address, "latest") != "0x0")
    newest = call(
        builder, "eth_getBlockByNumber", call(builder, "eth_getTransactionReceipt", sent)["blockNumber"], False
    )
    chain.inject(OperatorRewind(chain.target, leader, REWOUND_BLOCKS))
    wait_until(lambda: call(builder, "eth_getBlockByNumber", newest["number"], False) != newest)
    experiment.check()
