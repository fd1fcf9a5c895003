"""A command that is PID 1 exits on SIGTERM, and does not wait for a cluster that hangs while stopping."""

import subprocess
import sys

import pytest

AS_INIT = """
import os, signal, sys
from flashblocks.cli import init_process
init_process.INIT_PID = os.getpid()
init_process.STOP_S_MAX = 0.01
{}
while True:
    signal.pause()
"""


@pytest.mark.parametrize(
    ("action", "status"),
    [
        ("init_process.exit_on_sigterm(); signal.raise_signal(signal.SIGTERM)", 143),
        ("init_process.limit_shutdown_time(0)", 0),
        ("init_process.limit_shutdown_time(1)", 1),
        ("init_process.continue_under_init(); sys.exit(7)", 7),
        ("init_process.continue_under_init(); os.kill(os.getppid(), signal.SIGTERM)", 143),
        ("init_process.continue_under_init(); init_process.limit_shutdown_time(1)", 1),
    ],
)
def test_init_process_exits(action: str, status: int) -> None:
    done = subprocess.run([sys.executable, "-c", AS_INIT.format(action)], capture_output=True, check=False)
    assert done.returncode == status, done.stderr
