"""Component state on the live page: the process state takes precedence over the reported status."""

import os
import signal
import subprocess
import sys
import time

import pytest

from flashblocks.actors.cluster.status import parse_status
from flashblocks.cli.page.monitor import DOWN, HEALTHY, HUNG, STARTING, UNHEALTHY, classify_component, process_state

GOOD = {"role": "leader", "health": "healthy"}


@pytest.mark.parametrize(
    ("process", "said_by", "status", "expected"),
    [
        (HEALTHY, 7, GOOD, (HEALTHY, "leader healthy")),
        (HEALTHY, 7, {"health": "no_builder"}, (UNHEALTHY, "no_builder")),
        (HEALTHY, 7, {"component": "builder"}, (HEALTHY, "serving")),
        (HEALTHY, 7, None, (UNHEALTHY, "not responding")),
        (HEALTHY, 6, GOOD, (STARTING, "starting")),  # the status came from the previous process
        (HUNG, 7, GOOD, (HUNG, "suspended")),
        (DOWN, 7, GOOD, (DOWN, "no such process")),
    ],
)
def test_classifies_component_by_process_state_then_status(
    process: str, said_by: int, status: dict[str, str] | None, expected: tuple[str, str]
) -> None:
    assert classify_component(process, 7, said_by, parse_status(status)) == expected


def test_detects_stopped_and_dead_processes_via_proc() -> None:
    with subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE) as process:
        assert process_state(process.pid) == HEALTHY
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        assert process_state(process.pid) == HUNG
        process.kill()
        while process_state(process.pid) != DOWN:
            time.sleep(0.01)
    assert process_state(process.pid) == DOWN
