"""A failed start keeps its traceback, although its run directory is removed."""

import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, claim_name
from flashblocks.actors.hosts.spec import REQUEST_FILE, JoinRequest
from flashblocks.actors.hosts.start import MultiHostClusterHandle
from flashblocks.actors.local.start import LaunchSpec, LocalClusterHandle
from flashblocks.cli.status.view import StreamView
from flashblocks.cli.up.first_flashblock import ClusterHandle, StartFailed, wait_for_first_flashblock

FAULT = """
import sys, types

def faulty_step(*_):
    raise RuntimeError("a bug in the start")
"""
SUPERVISOR = """
from flashblocks.actors.local import supervisor

async def start(self):
    faulty_step()

supervisor.Supervisor._start = start
supervisor.main(["x", "0", "0"])
"""
JOIN = """
sys.modules["flashblocks.actors.hosts.ray_cluster"] = types.SimpleNamespace(connect=faulty_step)
from flashblocks.actors.hosts import join

sys.exit(join.main(["x"]))
"""
BEFORE_ANY_EVENT = "faulty_step()"


@pytest.fixture
def directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[RunDirectory]:
    monkeypatch.setenv("HOME", str(tmp_path))
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as root:  # short enough for a socket's path
        monkeypatch.setenv(ROOT_VARIABLE, root)
        claim = claim_name("x")
        claim.release()
        yield claim.directory


def fail_to_start(directory: RunDirectory, script: str) -> ClusterHandle:
    options = ClusterOptions(name="x")
    common = {"options": options, "data_dir": str(directory.temporary_data), "command_at": 0}
    directory.options.write_bytes(msgspec.json.encode(msgspec.convert({**common, "plan": []}, LaunchSpec)))
    request = {**common, "address": "auto", "temporary_data": True, "port_offset": 0, "wait_s": 0, "marker": "m"}
    (directory.path / REQUEST_FILE).write_bytes(msgspec.json.encode(msgspec.convert(request, JoinRequest)))
    with (
        directory.supervisor_log.open("ab") as log,
        subprocess.Popen([sys.executable, "-c", FAULT + script], stdin=subprocess.PIPE, stderr=log) as process,
    ):
        process.wait()
    handle = (
        MultiHostClusterHandle(directory, process) if script == JOIN else LocalClusterHandle(directory, process, -1)
    )
    shutil.rmtree(directory.path)
    return handle


@pytest.mark.parametrize(
    "script",
    [
        pytest.param(SUPERVISOR, id="one machine", marks=pytest.mark.extended),
        pytest.param(JOIN, id="hosts", marks=pytest.mark.extended),
        pytest.param(BEFORE_ANY_EVENT, id="before any event"),
    ],
)
async def test_traceback_is_kept_and_named(
    directory: RunDirectory, tmp_path: Path, capsys: pytest.CaptureFixture[str], script: str
) -> None:
    with pytest.raises(StartFailed, match="exited during startup" if script == BEFORE_ANY_EVENT else "a bug in the"):
        await wait_for_first_flashblock(fail_to_start(directory, script), StreamView(), print, 0, False)
    log = tmp_path / ".flashblocks" / "failed-start.log"
    assert "in faulty_step" in log.read_text()
    assert log.stat().st_mode & 0o777 == 0o600
    assert str(log) in capsys.readouterr().err


async def test_traceback_is_printed_if_it_cannot_be_saved(
    directory: RunDirectory, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", os.devnull)
    with pytest.raises(StartFailed):
        await wait_for_first_flashblock(fail_to_start(directory, BEFORE_ANY_EVENT), StreamView(), print, 0, False)
    assert "in faulty_step" in capsys.readouterr().err
