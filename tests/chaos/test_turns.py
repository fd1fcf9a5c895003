"""Drills and scripts take turns on a cluster, and never wait for a process that waits for them."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from flashblocks.chaos.turns import WAIT_VARIABLE
from tests.chaos.shared_cluster import NAME, UNHEALTHY, shared_cluster

pytestmark = pytest.mark.extended

# Each line on its input is a statement, and it prints "done" after each.
USER = f"""
import os, subprocess, sys, warnings
from flashblocks.chaos.api import connect
from tests.chaos.scripted_cluster import NotedFault
from tests.chaos.shared_cluster import use_scripted_cluster

def start(statement):
    child = subprocess.Popen([sys.executable, "user.py"], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    print(statement, file=child.stdin, flush=True)
    assert child.stdout.readline() == "done\\n"
    return child

warnings.filterwarnings("ignore", ".*use of fork")  # one test forks on purpose, although the chain has a thread
use_scripted_cluster()
with connect({NAME!r}) as chain:
    for line in sys.stdin:
        exec(line)
        print("done", flush=True)
"""
FAULT = "chain.inject(NotedFault())"
DRILL = "chain.take_turn('a drill')"
RECOVERING = f"waiting for the cluster {NAME} to recover from its last user"


class User:
    def __init__(self, process):
        self.process = process

    def run(self, statement):
        """Return the first line that the statement prints."""
        print(statement, file=self.process.stdin, flush=True)
        return self.read()

    def read(self):
        return self.process.stdout.readline().strip()

    def end(self):
        self.process.stdin.close()
        self.process.wait()

    def waited_for_as(self, name):
        return f"waiting for {name} (pid {self.process.pid}), which is using the cluster {NAME}"


@pytest.fixture
def directory(tmp_path, monkeypatch):
    (tmp_path / "user.py").write_text(USER)
    with shared_cluster(monkeypatch, tmp_path) as directory:
        yield directory


@pytest.fixture
def start(directory):
    def kill(process):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)

    def start():
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        process = subprocess.Popen([sys.executable, "user.py"], **pipes, text=True, start_new_session=True)
        stack.enter_context(process)
        stack.callback(kill, process)
        return User(process)

    with contextlib.ExitStack() as stack:
        yield start


def test_waiters_go_in_order_and_a_reader_does_not_wait(start):
    first, second, third = start(), start(), start()
    assert third.run("chain.leader()") == first.run(DRILL) == third.run("chain.followers()") == "done"
    assert second.run(DRILL) == third.run(DRILL) == first.waited_for_as("a drill")
    first.end()
    assert second.read() == "done"
    assert third.read() == second.waited_for_as("a drill")
    second.end()
    assert third.read() == "done"


def test_killed_holder_frees_the_turn_once_the_cluster_has_recovered(start):
    holder, waiter = start(), start()
    assert holder.run(f"{FAULT}; os.fork() or __import__('time').sleep(600)") == "done"
    UNHEALTHY.touch()
    assert waiter.run(f"{FAULT}; assert not os.path.exists('{UNHEALTHY}')") == holder.waited_for_as("user.py")
    holder.process.kill()
    assert waiter.read() == RECOVERING
    UNHEALTHY.unlink()
    assert waiter.read() == "done"


def test_wait_ends_at_ctrl_c_at_its_limit_and_with_the_cluster(start, directory):
    holder, interrupted, limited, last = start(), start(), start(), start()
    assert holder.run(DRILL) == "done"
    assert interrupted.run(DRILL) == last.run(DRILL) == holder.waited_for_as("a drill")
    interrupted.process.terminate()  # like Ctrl-C, which a background job ignores
    assert interrupted.process.stdout.read().endswith("KeyboardInterrupt\n")
    limited.run(f"os.environ[{WAIT_VARIABLE!r}] = '0.1'; {DRILL}")
    assert f"is in use by a drill (pid {holder.process.pid})" in limited.process.stdout.read()
    assert len(list(directory.turns.iterdir())) == 2
    directory.remove()
    assert f"the cluster {NAME} has stopped" in last.process.stdout.read()


def test_holder_shares_the_turn_with_its_children_although_another_waits(start):
    holder, waiter = start(), start()
    assert holder.run(DRILL) == "done"
    assert waiter.run(DRILL) == holder.waited_for_as("a drill")
    assert holder.run(f"script = start({FAULT!r}); drill = start({DRILL!r})") == "done"
    assert holder.run("script.communicate(); drill.communicate()") == "done"
    holder.end()
    assert "done" in iter(waiter.read, "")


def test_script_gets_the_leader_back_that_it_has_chosen_before_the_wait(start):
    holder, script = start(), start()
    assert (
        script.run("leader = chain.leader(); chain.transfer = lambda to: print('transfer to', to == leader)") == "done"
    )
    assert holder.run(DRILL) == "done"
    assert script.run(FAULT) == holder.waited_for_as("a drill")
    holder.end()
    assert script.read() == "transfer to True"
