"""Runs drills and load for the live page, each as a `flashblocks` subprocess."""

import asyncio
import contextlib
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import orjson

from flashblocks.actors.component.tasks import Tasks
from flashblocks.chaos.reports.result_store import HISTORY_SUFFIX, LOG_DIRECTORY
from flashblocks.chaos.reports.saved_traces import TRACE_DIRECTORY
from flashblocks.chaos.reports.summary import catalogue_json
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.chaos.turns import WAIT_VARIABLE
from flashblocks.page.events import DrillEvent
from flashblocks.tracing.pause import format_cost

SAVED_HISTORIES_MAX = 20
LOAD_ARGUMENTS = ("--tps", "10", "--duration", "30", "--mix", "transfer,erc20", "--json")
RUNNING = "runs"
ABORTED = "given up"
LINE_BYTES_MAX = 1 << 20
STOP_S_MAX = 2.0
TURN_WAIT_S_MAX = 60.0
"""The test that has the turn may be the one that has pressed the button, and waits for this drill."""


class DrillRunner:
    """Runs one drill at a time on the cluster, and keeps the last `SAVED_HISTORIES_MAX` histories in `directory`."""

    def __init__(
        self, target: DrillTarget, directory: Path, publish: Callable[[DrillEvent], None], clock: Callable[[], float]
    ) -> None:
        self._target = target
        self._directory = directory
        self._publish = publish
        self._clock = clock
        self._processes: dict[str, asyncio.subprocess.Process] = {}
        self._tasks = Tasks()
        self._running = False
        self._load_lock = asyncio.Lock()

    def available_drills(self) -> list[dict[str, Any]]:
        """Return the drills that can run on this cluster, as in `flashblocks drill list --json` plus their topic."""
        from flashblocks.chaos.drills.catalogue import DRILLS_BY_TOPIC

        found = []
        for topic, drills in DRILLS_BY_TOPIC.items():
            runnable = [one for one in drills if not one.destroys_cluster and one.skip_reason(self._target) is None]
            found += [entry | {"topic": topic} for entry in catalogue_json(runnable)]
        return found

    def saved_histories(self) -> list[str]:
        """Return the names of the saved histories, newest first."""
        found = self._directory.glob(f"*/*{HISTORY_SUFFIX}")
        return [path.parent.name for path in sorted(found, key=lambda path: path.stat().st_mtime, reverse=True)]

    def read_history(self, name: str) -> bytes:
        """Return the contents of a saved history; raise DrillError if there is none with that name."""
        if name not in self.saved_histories():
            raise DrillError(f"no saved history named {name}")
        (path,) = (self._directory / name).glob(f"*{HISTORY_SUFFIX}")
        return path.read_bytes()

    def start(self, name: str) -> None:
        """Start a drill and publish its progress; raise DrillError if it is unknown or another is running."""
        if self._running:
            raise DrillError("a drill is already running; wait for it to finish")
        if name not in [drill["name"] for drill in self.available_drills()]:
            raise DrillError(f"no drill named {name} can be run on this cluster")
        self._running = True
        self._tasks.spawn(self._run(name))

    async def start_load(self) -> None:
        """Start sending demo transactions; raise DrillError if load is already running."""
        async with self._load_lock:
            before = self._processes.get("load")
            if before is not None and before.returncode is None:
                raise DrillError("load was already running")
            await self._spawn("load", "load", *LOAD_ARGUMENTS, output=asyncio.subprocess.DEVNULL)

    async def close(self) -> None:
        """Terminate running subprocesses; a drill lifts its faults on SIGTERM."""
        for process in self._processes.values():
            if process.returncode is None:
                process.send_signal(signal.SIGTERM)
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(process.wait(), STOP_S_MAX)
        await self._tasks.close()

    async def _spawn(self, slot: str, *arguments: str, output: int) -> asyncio.subprocess.Process:
        """Start a `flashblocks` subcommand against this cluster, and store the process under `slot`."""
        self._processes[slot] = await asyncio.create_subprocess_exec(
            *(
                sys.executable,
                "-P",
                "-m",
                "flashblocks.cli.main",
                *arguments,
                "--name",
                self._target.endpoints().name,
            ),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            limit=LINE_BYTES_MAX,
            env={**os.environ, "PYTHONUNBUFFERED": "1", WAIT_VARIABLE: str(TURN_WAIT_S_MAX)},
        )
        return self._processes[slot]

    async def _run(self, name: str) -> None:
        kept = f"{name}-{time.strftime('%H%M%S', time.localtime(self._clock()))}"
        directory = self._directory / kept
        self._publish(DrillEvent(self._clock(), name, RUNNING, "waiting for a steady stream", ""))
        arguments = ("drill", "run", name, "--json", "--report", str(directory))
        process = await self._spawn("drill", *arguments, output=asyncio.subprocess.PIPE)
        assert process.stdout is not None
        assert process.stderr is not None
        result = asyncio.create_task(process.stdout.read())
        text = ""
        async for line in process.stderr:
            text = line.decode(errors="replace").strip()
            self._publish(DrillEvent(self._clock(), name, RUNNING, text, ""))
        await process.wait()
        self._running = False
        for copies in (LOG_DIRECTORY, TRACE_DIRECTORY):  # of the files of a cluster that is still running
            shutil.rmtree(directory / copies, ignore_errors=True)
        self._publish(
            _final_event(self._clock(), name, await result, text, kept if kept in self.saved_histories() else "")
        )
        for old in self.saved_histories()[SAVED_HISTORIES_MAX:]:
            shutil.rmtree(self._directory / old, ignore_errors=True)


def _final_event(at: float, name: str, stdout: bytes, last_line: str, kept: str) -> DrillEvent:
    try:
        (result,) = orjson.loads(stdout)
    except ValueError:
        return DrillEvent(at, name, ABORTED, last_line, kept)
    cost = format_cost(
        result.get("failover_pauses_ms", ()), result.get("longest_silence_ms"), result.get("interval_ms")
    )
    cost = cost or f"next flashblock after {result['gap_ms_max']:.0f} ms"
    text = f"{cost}, lost {result['lost']}, gaps {result['gaps']}"
    broken = "; ".join((result["violations"] or result["doubts"])[:3])
    return DrillEvent(at, name, result["verdict"], broken or text, kept)
