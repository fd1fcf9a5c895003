"""Fault tests on real processes: signals are delivered, and stopped processes resume however the drill ends."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from flashblocks.chaos.faults.process import (
    HANG,
    KILL,
    CombinedFault,
    KeepDown,
    SignalFault,
    Victim,
    fault_events,
    select_victims,
)
from flashblocks.chaos.history import FaultInjected
from flashblocks.chaos.target import DrillError
from tests.support.endpoints import record_components

SLEEPER = [sys.executable, "-c", "import time; print('up', flush=True); time.sleep(600)"]
STATE_S_MAX = 20.0


@pytest.fixture
def sleeper():
    """Yield a factory of processes that only sleep, and kill them afterwards."""
    processes = []

    def make():
        process = subprocess.Popen(SLEEPER, stdout=subprocess.PIPE)
        processes.append(process)
        assert process.stdout.readline() == b"up\n"
        return process

    yield make
    for process in processes:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        process.wait()
        process.stdout.close()


def state(pid: int) -> str:
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]


async def wait_for_state(wanted: str, pid: int) -> None:
    deadline = time.monotonic() + STATE_S_MAX
    while state(pid) != wanted:
        assert time.monotonic() < deadline, f"{pid} is {state(pid)}, not {wanted}"
        await asyncio.sleep(0.01)


def register_conductor(target, pid: int) -> Victim:
    """Register `pid` as sequencer-0's conductor in endpoints.json and return it as a victim."""
    record_components(target.endpoints_path, pid)
    known = json.loads(target.endpoints_path.read_text())
    known["groups"][0]["actors"]["conductor"]["pid"] = pid
    target.endpoints_path.write_text(json.dumps(known))
    return Victim("sequencer-0", "conductor", pid)


async def test_hung_process_resumes_on_lift_or_abandon(target, sleeper):
    process = sleeper()
    fault = SignalFault(target, HANG, [register_conductor(target, process.pid)])
    for undo in (fault.lift(), asyncio.to_thread(fault.abandon)):
        await fault.inject()
        await wait_for_state("T", process.pid)
        await undo
        await wait_for_state("S", process.pid)


async def test_kill_is_permanent_and_has_no_hold_time(target, sleeper):
    process = sleeper()
    fault = SignalFault(target, KILL, [register_conductor(target, process.pid)])
    await fault.inject()
    assert process.wait(STATE_S_MAX) == -signal.SIGKILL
    assert fault.hold_s == 0
    await fault.lift()


async def test_signalling_missing_process_raises(target, sleeper):
    process = sleeper()
    process.kill()
    process.wait()
    with pytest.raises(DrillError, match="stale"):
        await SignalFault(target, KILL, [Victim("sequencer-0", "conductor", process.pid)]).inject()


def give_pid_to_another_program(target, pid: int) -> Victim:
    """Make *pid* that of a conductor which has ended, and which started earlier than the process that has it now."""
    victim = register_conductor(target, pid)
    (path,) = target.pid_dir.iterdir()
    path.write_text(f"{pid} serving {pid}:1")
    return victim


@pytest.mark.parametrize("kind", [KILL, HANG, "down", "silently down"])
async def test_program_that_has_reused_a_dead_components_pid_is_left_alone(target, sleeper, kind):
    other = sleeper()
    victims = [give_pid_to_another_program(target, other.pid)]
    is_silent = kind == "silently down"
    fault = KeepDown(target, victims, 1, is_silent=is_silent) if "down" in kind else SignalFault(target, kind, victims)
    with contextlib.nullcontext() if is_silent else pytest.raises(DrillError, match="does not exist"):
        await fault.inject()
    await fault.lift()
    other.terminate()  # a stopped process would not end, and a killed one would have another status
    assert other.wait(STATE_S_MAX) == -signal.SIGTERM


async def test_reused_pid_does_not_count_as_the_components_process(target, sleeper):
    give_pid_to_another_program(target, sleeper().pid)
    with pytest.raises(DrillError, match="sequencer-0/conductor is not running"):
        await target.wait_for_processes(["sequencer-0/conductor"], 0)


async def test_keep_down_stops_replacement_and_kills_it_on_lift(target, sleeper):
    first = sleeper()
    second = sleeper()
    third = sleeper()
    fault = KeepDown(target, [register_conductor(target, first.pid)], 1.0)
    await fault.inject()
    assert first.wait(STATE_S_MAX) == -signal.SIGKILL
    register_conductor(target, second.pid)
    await wait_for_state("T", second.pid)
    await fault.lift()
    assert second.wait(STATE_S_MAX) == -signal.SIGKILL
    register_conductor(target, third.pid)
    await asyncio.sleep(0)
    assert state(third.pid) == "S"


async def test_combined_fault_acts_as_one(target, sleeper):
    one = sleeper()
    other = sleeper()
    record_components(target.endpoints_path, one.pid, other.pid)
    affected = [Victim("sequencer-0", "conductor", one.pid)], [Victim("sequencer-1", "conductor", other.pid)]
    fault = CombinedFault([SignalFault(target, KILL, affected[0]), SignalFault(target, HANG, affected[1], hold_s=3.0)])
    assert (fault.kind, fault.hold_s) == ("kill and hang", 3.0)
    assert [event.pid for event in fault_events(fault, 1, 5.0)] == [one.pid, other.pid]
    await fault.inject()
    assert one.wait(STATE_S_MAX) == -signal.SIGKILL
    await wait_for_state("T", other.pid)
    fault.abandon()
    await wait_for_state("S", other.pid)


def test_fault_without_victims_is_recorded(target):
    assert fault_events(CombinedFault([SignalFault(target, KILL, [])], "kill gcs"), 3, 5.0) == [
        FaultInjected(5.0, 3, "kill gcs", "", "", 0)
    ]


def test_victims_are_named_by_group_and_actor(target):
    found = select_victims(target.groups()[:2], ["builder", "op-node"])
    assert [(one.group, one.actor) for one in found] == [
        ("sequencer-0", "builder"),
        ("sequencer-0", "op-node"),
        ("sequencer-1", "builder"),
        ("sequencer-1", "op-node"),
    ]
    assert os.getpid() not in {one.pid for one in found}
