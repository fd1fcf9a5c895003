"""`Chain.play`, on a scripted cluster whose processes exist."""

import contextlib
from random import Random

import psutil
import pytest
from msgspec.structs import replace

from flashblocks.actors.cluster.endpoints import HostEntry
from flashblocks.actors.component import real_time as time
from flashblocks.chaos.api import ClusterError, Schedule
from flashblocks.chaos.faults.holds import Hold
from flashblocks.chaos.faults.power_off import OFF_PREFIX, _leave_to_hosts
from flashblocks.chaos.faults.process import HANG
from flashblocks.chaos.schedules.steps import Hang, Kill, Partition, PowerOff, Slow, Transfer
from tests.chaos.schedules.electing_cluster import electing_chain
from tests.support.waiting import wait_until

BRIEF_S = 0.01
TRANSFER = Transfer(at=0, role="leader")


@pytest.fixture
def chain(tmp_path):
    with electing_chain(tmp_path, groups=5) as chain:
        yield chain


def hang(role, at=0.0, seconds=BRIEF_S):
    return Hang(at=at, role=role, seconds=seconds)


def stopped(chain):
    entries = chain.target.endpoints().components()
    return {each.instance for each in entries if psutil.Process(each.process.pid).status() == psutil.STATUS_STOPPED}


def hits(schedule):
    return [step.hit.removeprefix("sequencer-") for step in schedule.steps]


def test_replay_hits_the_same_roles_although_other_groups_lead(chain):
    steps = TRANSFER, hang("leader"), hang("follower-1"), TRANSFER, hang("follower-2"), hang("proxy-3")
    played = chain.play(Schedule(steps=steps))
    assert hits(played) == ["0", "1", "0", "1", "0", "proxy-1"]
    chain.target.leading = 3
    chain.target.stride = 3
    assert hits(chain.play(played)) == ["3", "1", "3", "1", "3", "proxy-1"]


def test_faults_overlap_and_an_interrupt_lifts_them(chain):
    chain.target.mute = ["sequencer-1"]

    def interrupt_at_second_step(text):
        if "follower-1 (sequencer-1)" in text:
            wait_until(lambda: stopped(chain) == {"sequencer-0", "sequencer-1"})
            raise KeyboardInterrupt

    steps = hang("leader", seconds=600), hang("follower-1", seconds=600)
    with pytest.raises(KeyboardInterrupt):
        chain.play(Schedule(steps=steps), interrupt_at_second_step)
    wait_until(lambda: not stopped(chain))


def test_late_step_delays_the_one_that_was_to_follow_it_and_play_takes_its_seconds(chain, monkeypatch):
    find = chain.target.wait_for_processes
    delays_s = [0.1, 0]
    times = []

    async def find_late(*arguments):
        time.sleep(delays_s.pop(0))
        times.append(time.time())
        return await find(*arguments)

    monkeypatch.setattr(chain.target, "wait_for_processes", find_late)
    started_at = time.time()
    chain.play(Schedule(steps=(hang("leader", seconds=0.05), hang("follower-1", at=0.06)), seconds=0.25))
    assert times[1] - times[0] >= 0.05
    assert time.time() - started_at >= 0.25


def test_schedule_of_a_given_length_ends_on_time_and_its_replay_has_every_played_step(chain):
    steps = hang("leader"), hang("follower-1", at=0.02), hang("follower-2", at=0.04)
    said = []

    def say_late(text):
        said.append(text)
        time.sleep(0.1)

    played = chain.play(Schedule(steps=steps, seconds=0.05, ends_on_time=True), say_late)
    assert (hits(played), played.seconds, played.ends_on_time) == (["0"], 0, False)
    assert said[-1] == "the time is up after 1 of 3 steps, because some had to wait"
    assert hits(chain.play(Schedule(steps=steps, seconds=0.05), say_late)) == ["0", "1", "2"]
    assert Schedule.random(1, 60).ends_on_time
    assert not Schedule.random(1, count=60).ends_on_time


def test_refused_transfer_is_recorded_and_the_schedule_goes_on(chain, capsys):
    chain.target.refuses_transfers = chain.target.is_broken = True
    played = chain.play(Schedule(steps=(TRANSFER, hang("leader"))))
    assert [step.skipped for step in played.steps] == ["no follower is healthy", ""]
    assert "transfer leader (sequencer-0); skipped: no follower is healthy" in capsys.readouterr().err


def test_only_another_fault_excuses_a_healthy_clusters_failed_transfer(chain):
    chain.target.refuses_transfers = True
    with chain.hang("proxy-0"):
        assert chain.play(Schedule(steps=(TRANSFER,))).steps[0].skipped
    with pytest.raises(ClusterError, match="no follower is healthy"):
        chain.play(Schedule(steps=(TRANSFER,)))


def test_impossible_kind_is_refused_before_any_fault_unless_it_came_by_default(tmp_path):
    steps = hang("leader"), hang("follower-1"), Kill(at=0, role="rpc-0"), Partition(at=1, role="leader", seconds=1)
    said = []
    with electing_chain(tmp_path, groups=1) as chain:
        with pytest.raises(ClusterError, match="partition is not possible: the cluster has only one group"):
            chain.play(Schedule(steps=steps), said.append)
        with pytest.raises(ClusterError, match="no fault would remain"):
            chain.play(Schedule(steps=steps[1:], best_effort=True), said.append)
        assert not chain.target.fault_reporter
        played = chain.play(Schedule(steps=steps, best_effort=True), said.append)
    assert (hits(played), played.best_effort) == (["0"], False)
    assert said[:3] == [
        "the schedule leaves out the faults of follower-N: the cluster has none",
        "the schedule leaves out the faults of rpc-N: the cluster has none",
        "the schedule leaves out partition: the cluster has only one group",
    ]
    assert Schedule.random(1, 60).best_effort
    assert not Schedule.random(1, 60, faults="partition").best_effort


@pytest.mark.parametrize("kind", [Partition, Slow, PowerOff])
def test_hosts_that_accept_no_faults_refuse_the_schedule_before_its_first_step(kind, chain):
    host = HostEntry(address="127.0.0.1", alive=True, instances=[], role="edge")
    chain.target.endpoints_path.write_bytes(replace(chain.target.endpoints(), hosts=[host]).encode())
    with pytest.raises(ClusterError, match=f"{kind.kind()} is not possible: .*--allow-faults"):
        chain.play(Schedule(steps=(hang("leader"), kind.draw(Random(1), 1))))
    assert not chain.target.fault_reporter


def test_step_is_skipped_while_its_victim_is_powered_off(chain):
    with contextlib.ExitStack() as stack:

        def power_off_follower(text):
            hold = Hold(chain.target, HANG)
            stack.callback(hold.run)
            with hold.take({f"{OFF_PREFIX}sequencer-1": 1}, _leave_to_hosts):
                pass

        played = chain.play(Schedule(steps=(hang("leader"), hang("follower-1"))), power_off_follower)
        assert ["is powered off" in step.skipped for step in played.steps] == [False, True]
        assert hits(chain.play(Schedule(steps=(hang("follower-1"),)))) == ["2"]
