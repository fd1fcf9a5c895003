"""Progress events are read incrementally and formatted as lines; an early exit is an error."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import orjson
import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, RunDirectory, claim_name
from flashblocks.actors.local.start import LocalClusterHandle
from flashblocks.cli.output import CommandError
from flashblocks.cli.up.start_progress import FirstFlashblockDetector, StartProgress, progress_events


@pytest.fixture
def directory(monkeypatch: pytest.MonkeyPatch) -> Iterator[RunDirectory]:
    monkeypatch.setenv(ROOT_VARIABLE, f"/tmp/fbp{os.getpid()}")
    claim = claim_name("one")
    claim.release()
    yield claim.directory
    claim.directory.remove()
    assert not Path(f"/tmp/fbp{os.getpid()}").exists()


def handle_for(directory: RunDirectory, program: list[str]) -> LocalClusterHandle:
    """Return a cluster handle whose process is *program* instead of a reaper."""
    read_end, write_end = os.pipe()
    os.close(read_end)
    return LocalClusterHandle(directory, subprocess.Popen(program), write_end)


def write(directory: RunDirectory, content: bytes) -> None:
    with open(directory.progress, "ab") as file:
        file.write(content)


async def test_reads_events_incrementally_and_buffers_partial_line(directory: RunDirectory) -> None:
    started = handle_for(directory, ["sleep", "600"])
    try:
        write(directory, orjson.dumps({"event": "starting"}) + b"\n" + b'{"event"')
        read = progress_events(started)
        assert (await anext(read))["event"] == "starting"
        write(directory, b': "ready"}\n')
        assert (await anext(read))["event"] == "ready"
        await read.aclose()
    finally:
        os.kill(started.pid, signal.SIGKILL)
        started.wait(5)


async def test_yields_last_events_before_reporting_exit(directory: RunDirectory) -> None:
    started = handle_for(directory, ["true"])
    started.wait(5)
    write(directory, orjson.dumps({"event": "failed"}) + b"\n")
    read = progress_events(started)
    assert (await anext(read))["event"] == "failed"
    with pytest.raises(CommandError, match="exited during startup"):
        await anext(read)


def test_formats_progress_events() -> None:
    lines: list[str] = []
    progress = StartProgress(lines.append)
    shown: list[dict[str, Any]] = [
        {"event": "starting", "components": 2},
        {"event": "ray-up"},
        {"event": "chain-prepared", "chain_id": 901, "genesis_hash": "0xab"},
        {"event": "awaited", "component": "b/op-node", "command": "op-node --l2=a"},
        {"event": "component-up", "component": "a/op-node"},
        {"event": "component-ended", "component": "b/builder"},
        {"event": "component-up", "component": "a/op-node"},
        {"event": "ray-lost", "process": "gcs_server", "remark": "nothing is started again"},
        {"event": "something-new"},
    ]
    for number, event in enumerate(shown):
        progress.add({"after_s": float(number), **event})
    assert lines == [
        "   0.0 s  starting Ray for 2 actors",
        "   1.0 s  Ray is up",
        "   2.0 s  chain 901, genesis 0xab",
        "   3.0 s  waiting for external b/op-node; start it with:\nop-node --l2=a",
        "   4.0 s  1 of 2 components are serving",
        "   5.0 s  b/builder exited (see its log); Ray is restarting it",
        "   6.0 s  1 of 2 components are serving",
        "   7.0 s  Ray's gcs_server exited: nothing is started again",
    ]
    assert progress.summary() == "1 of 2 components are serving"


def test_replayed_flashblocks_of_previous_run_are_ignored():
    first = FirstFlashblockDetector(resumed=True)
    assert [first.on_flashblock(4, 10.0), first.on_flashblock(4, 10.01), first.on_flashblock(5, 12.5)] == [
        None,
        None,
        12.5,
    ]
    nothing_left = FirstFlashblockDetector(resumed=True)
    assert [nothing_left.on_flashblock(5, 12.5 + 0.2 * number) for number in range(4)] == [None, None, None, 12.5]
    assert FirstFlashblockDetector(resumed=False).on_flashblock(1, 3.0) == 3.0
