"""Faults that overlap on one process, from one injector or several. Real processes stand for the components."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import psutil
import pytest

from flashblocks.actors.component.processes import is_alive, is_killed
from flashblocks.chaos.api import ClusterError
from flashblocks.chaos.faults.process import ACTORS, KeepDown, select_victims
from tests.chaos.scripted_cluster import scripted_chain
from tests.support.endpoints import record_components
from tests.support.waiting import wait_until

GROUP = "sequencer-1"
HOUR_S = 3600
INJECTOR = """
import pathlib, sys
from flashblocks.chaos.faults.process import *

target = DrillTarget(pathlib.Path(sys.argv[1]))
SignalFault(target, HANG, select_victims(target.groups()[1:2], ACTORS)).send_signals()
print("injected", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def start(target):
    """Yield a function that starts a process for a component of the group, as Ray would, and returns its pid."""
    with contextlib.ExitStack() as stack:

        def start_process(component):
            process = stack.enter_context(subprocess.Popen(["sleep", "600"]))
            stack.callback(process.kill)
            endpoints = json.loads(target.endpoints_path.read_text())
            endpoints["groups"][1]["actors"][component]["pid"] = process.pid
            record_components(target.endpoints_path, process.pid)
            draft = target.endpoints_path.with_name("draft")
            draft.write_text(json.dumps(endpoints))
            draft.replace(target.endpoints_path)
            return process.pid

        yield start_process


@pytest.fixture
def pids(start):
    return {component: start(component) for component in ACTORS}


@pytest.fixture
def chain(target, monkeypatch, pids):
    with scripted_chain(target.endpoints_path, monkeypatch) as chain:
        yield chain


def is_stopped(pid):
    """SIGCONT acts before `kill` returns, but SIGSTOP is pending until the process next runs."""
    before = Path(f"/proc/{pid}/status").read_text()
    pending = int(before.partition("ShdPnd:")[2].split()[0], 16)
    return bool(pending & 1 << signal.SIGSTOP - 1) or psutil.Process(pid).status() == psutil.STATUS_STOPPED


def stopped(pids):
    return {component for component, pid in pids.items() if is_stopped(pid)}


@contextlib.contextmanager
def other_injector(target):
    """Yield a process that has hung the whole group."""
    command = [sys.executable, "-c", INJECTOR, target.endpoints_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"injected\n"
        yield process


def guards_of(injector):
    pipes = {each.readlink() for each in Path(f"/proc/{injector.pid}/fd").iterdir()}
    shells = [each for each in psutil.process_iter(["cmdline"]) if "flashblocks-guard" in (each.info["cmdline"] or ())]
    found = []
    for shell in shells:
        with contextlib.suppress(OSError):
            found += [shell] * (Path(f"/proc/{shell.pid}/fd/3").readlink() in pipes)
    assert found
    return found


@pytest.mark.parametrize("short_first", [True, False])
@pytest.mark.parametrize("short_components", [["conductor"], ACTORS], ids=["component", "group"])
@pytest.mark.parametrize("long_components", [["conductor"], ACTORS], ids=["component", "group"])
def test_short_hang_does_not_end_a_long_one(chain, pids, short_first, short_components, long_components):
    if short_first:
        short, long = chain.hang(GROUP, short_components), chain.hang(GROUP, long_components)
    else:
        long, short = chain.hang(GROUP, long_components), chain.hang(GROUP, short_components)
    short.lift()
    assert stopped(pids) == set(long_components)
    long.lift()
    assert not stopped(pids)


def test_closing_one_chain_does_not_end_the_hang_of_another(chain, pids, monkeypatch):
    with chain.hang(GROUP, "builder"):
        with scripted_chain(chain.target.endpoints_path, monkeypatch) as other:
            other.hang(GROUP)
        assert stopped(pids) == {"builder"}
    assert not stopped(pids)


@pytest.mark.extended
def test_hangs_of_two_processes_end_separately_also_by_the_guard(chain, pids):
    with other_injector(chain.target) as other:
        chain.hang(GROUP).lift()
        assert stopped(pids) == set(ACTORS)
        own = chain.hang(GROUP, "conductor")
        (guard,) = guards_of(other)
        other.kill()
    wait_until(lambda: not is_alive(guard.pid))
    assert stopped(pids) == {"conductor"}
    own.lift()
    assert not stopped(pids)


@pytest.mark.extended
def test_injector_that_was_killed_with_its_guard_does_not_prolong_later_hangs(chain, pids):
    with other_injector(chain.target) as other:
        for each in (*guards_of(other), other):
            each.kill()
    chain.hang(GROUP).lift()
    assert not stopped(pids)


@pytest.mark.parametrize("seconds", [None, HOUR_S])
def test_kill_ends_a_hang_and_the_report_says_when(chain, start, seconds):
    with chain.checked() as report:
        hang = chain.hang(GROUP, "builder", seconds=seconds)
        chain.kill(GROUP, "builder")
        successor = start("builder")
        hang.wait()
        with chain.hang(GROUP, "builder"):
            hang.lift()
            assert is_stopped(successor)
    first, kill, _ = report.result.faults
    assert first.held_ms < 1000 * HOUR_S / 2 and kill.held_ms is None


def test_hang_of_a_group_outlasts_the_kill_of_one_component(chain, pids, start):
    with chain.hang(GROUP):
        chain.kill(GROUP, "builder")
        pids["builder"] = start("builder")
        assert stopped(pids) == set(ACTORS) - {"builder"}
    assert not stopped(pids)


@pytest.mark.parametrize(("second", "has_acted"), [("hang", is_stopped), ("kill", is_killed)])
def test_fault_after_a_kill_hits_the_next_process(chain, start, second, has_acted):
    chain.kill(GROUP, "builder")
    successors = []
    restart = threading.Timer(0.1, lambda: successors.append(start("builder")))
    restart.start()
    getattr(chain, second)(GROUP, "builder")
    restart.join()
    assert has_acted(*successors)


def test_hang_and_outage_do_not_end_each_other(chain, start):
    outage = chain.inject(KeepDown(chain.target, select_victims(chain.target.groups()[1:2], ["builder"]), HOUR_S))
    successor = start("builder")
    wait_until(lambda: is_stopped(successor))
    chain.hang(GROUP, "builder").lift()
    assert is_stopped(successor)
    with chain.hang(GROUP, "builder"):
        outage.lift()
        assert is_stopped(successor)
    outage.wait()
    assert not is_stopped(successor) and not is_killed(successor)


@pytest.mark.extended
def test_group_that_is_powered_off_is_silent_takes_no_other_fault_and_restarts(chain, pids, start):
    with chain.power_off(chain.groups()[1].host):
        wait_until(lambda: stopped(pids) == set(ACTORS))
        assert GROUP not in [group.name for group in chain.followers()]
        for aim in (chain.kill, chain.hang, chain.power_off, chain.transfer):
            with pytest.raises(ClusterError, match=f"{GROUP} is powered off"):
                aim(GROUP)
        assert not any(map(is_killed, pids.values()))
        os.kill(pids["builder"], signal.SIGKILL)
        successor = start("builder")
        wait_until(lambda: is_stopped(successor))
    assert all(map(is_killed, [*pids.values(), successor]))
    assert GROUP in [group.name for group in chain.followers()]


@pytest.mark.release
def test_hang_neither_ends_a_power_off_nor_keeps_it_from_restarting(chain, pids):
    hang = chain.hang(GROUP, "builder")
    with chain.hang(GROUP, "op-node"):
        with chain.power_off(GROUP):
            hang.lift()
            wait_until(lambda: stopped(pids) == set(ACTORS))
        assert all(map(is_killed, pids.values()))


@pytest.mark.extended
def test_checked_begins_and_ends_while_a_group_is_powered_off(chain, pids, monkeypatch):
    async def component_status(entry):
        return None

    monkeypatch.setattr(chain.target, "component_status", component_status)
    with chain.power_off(GROUP):
        with chain.checked() as report:
            pass
        assert stopped(pids) == set(ACTORS)
    assert report.passed and report.result.down == [GROUP], report
