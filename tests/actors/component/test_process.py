"""Component lifecycle: call order, propagation of failures, and clean exit of a standalone process."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import orjson
import pytest

from flashblocks.actors.component.process import ComponentExited, display_name, run_until_stopped, settings_type
from flashblocks.actors.component.registry import COMPONENTS, locate_component


class RecordingComponent:
    """A component that records its lifecycle calls."""

    def __init__(self, *, start_fails: bool = False, run: str = "waits") -> None:
        self.calls: list[str] = []
        self._start_fails = start_fails
        self._run = run

    async def start(self) -> None:
        self.calls.append("start")
        if self._start_fails:
            raise OSError("port taken")

    async def run(self) -> None:
        self.calls.append("run")
        if self._run == "fails":
            raise ValueError("bug")
        if self._run == "waits":
            await asyncio.Event().wait()

    async def close(self) -> None:
        self.calls.append("close")

    def status(self) -> dict[str, Any]:
        return {}


async def test_a_component_is_started_run_and_closed() -> None:
    component = RecordingComponent()
    stopping = asyncio.Event()

    def started() -> None:
        component.calls.append("started")
        stopping.set()

    await run_until_stopped(component, stopping, started)
    assert component.calls in (["start", "started", "run", "close"], ["start", "started", "close"])


@pytest.mark.parametrize(
    ("component", "error", "life"),
    [
        (RecordingComponent(start_fails=True), OSError, ["start", "close"]),
        (RecordingComponent(run="fails"), ValueError, ["start", "run", "close"]),
        (RecordingComponent(run="returns"), ComponentExited, ["start", "run", "close"]),
    ],
    ids=["start fails", "run fails", "run returns"],
)
async def test_failure_is_raised_after_close(
    component: RecordingComponent, error: type[Exception], life: list[str]
) -> None:
    with pytest.raises(error):
        await run_until_stopped(component, asyncio.Event(), lambda: None)
    assert component.calls == life


def test_component_lookup_and_display_names() -> None:
    assert locate_component("op-node") == ("flashblocks.actors.op_node.actor", "OpNode")
    assert display_name("op-node") == "op-node"
    assert display_name("some.module:Tiny") == "Tiny"
    with pytest.raises(KeyError):
        locate_component("op-nod")


@pytest.mark.parametrize("component", sorted(COMPONENTS))
def test_every_component_has_the_common_settings(component: str) -> None:
    fields = set(settings_type(component).__struct_fields__)
    assert {"name", "group", "host", "data_dir", "log_level"} <= fields


RUN = """
import sys
from flashblocks.actors.component.process import run_component
sys.exit(run_component("tiny_component:Tiny", {"port": "0", "data_dir": sys.argv[1]}))
"""


@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_standalone_process_exits_cleanly_on_signal(tmp_path: Path, number: signal.Signals) -> None:
    environment = {**os.environ, "PYTHONPATH": str(Path(__file__).parent)}
    command = [sys.executable, "-c", RUN, str(tmp_path)]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE) as process:
        assert process.stderr is not None
        assert orjson.loads(process.stderr.readline())["event"] == "serving"
        process.send_signal(number)
        assert process.wait() == 0
        assert orjson.loads(process.stderr.readline())["event"] == "ended"
    written = [orjson.loads(line) for line in (tmp_path / "logs" / "Tiny-0.jsonl").read_bytes().splitlines()]
    assert [line["event"] for line in written] == ["serving", "ended"]


FAIL_BESIDE_A_HUNG_THREAD = """
import asyncio, threading, tiny_component
from flashblocks.actors.component import process
async def run(self):
    asyncio.get_running_loop().run_in_executor(None, threading.Event().wait)
    raise RuntimeError("this is our own bug")
tiny_component.Tiny.run = run
process.EXIT_S_MAX = 0.1
process.run_component("tiny_component:Tiny", {"port": "0"})
"""


@pytest.mark.extended
def test_failed_standalone_process_exits_although_a_thread_hangs() -> None:
    command = [sys.executable, "-c", FAIL_BESIDE_A_HUNG_THREAD]
    done = subprocess.run(command, cwd=Path(__file__).parent, capture_output=True, check=False)
    assert done.returncode == 1
    assert not done.stderr.startswith(b"Traceback")
