"""Runs `flashblocks` commands as an operator would, interrupts them on request, and keeps a transcript."""

import asyncio
import os
import shlex
import signal
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import orjson

from flashblocks.actors.cluster.ownership import OWNER_VARIABLE, become_owner
from flashblocks.actors.cluster.reaper import identify_process
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.hosts.signalling import arm_signal
from flashblocks.chaos.drills.commands import OPERATION_S_MAX, PROGRAM


class Violation(Exception):
    """The cluster or a command broke one of the rules that the drill checks."""


class Interruption(NamedTuple):
    """What happens to a command once it has printed `lines` lines of progress, and `delay_s` has passed."""

    description: str
    lines: int
    delay_s: float
    act: Callable[[asyncio.subprocess.Process], Awaitable[None]]


class Outcome(NamedTuple):
    """How a command ended. If it `was_interrupted`, a failure says nothing about what it changed."""

    status: int
    stdout: bytes
    message: str
    was_interrupted: bool = False

    @property
    def succeeded(self) -> bool:
        """Whether the command exited with 0."""
        return self.status == 0

    def json(self) -> Any:
        """Return the result that the command printed for ``--json``."""
        return orjson.loads(self.stdout)


def send_signal(number: signal.Signals) -> Callable[[asyncio.subprocess.Process], Awaitable[None]]:
    """Return an interruption's action that sends this signal to the command."""

    async def act(process: asyncio.subprocess.Process) -> None:
        with suppress(ProcessLookupError):
            process.send_signal(number)

    return act


class Shell:
    """Runs commands. `transcript` lists them, and everything else that the drill did, in shell syntax."""

    def __init__(self, program: Sequence[str] = PROGRAM) -> None:
        self.transcript: list[str] = []
        self._program = program

    def comment(self, text: str) -> None:
        """Add a comment to the transcript."""
        self.transcript.append(f"# {text}")

    async def run(self, *arguments: object, interruption: Interruption | None = None, listed: bool = True) -> Outcome:
        """Run ``flashblocks ARGUMENTS``. Raises Violation if it crashes or hangs."""
        words = list(map(str, arguments))
        line = shlex.join(["flashblocks", *words])
        if listed:
            self.transcript.append(line)
        process = await asyncio.create_subprocess_exec(
            *self._program,
            *words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env={**os.environ, OWNER_VARIABLE: become_owner()},
        )
        terminate = Undo()
        arm_signal(terminate, [identify_process(process.pid)], signal.SIGTERM)
        try:
            async with asyncio.timeout(OPERATION_S_MAX):
                outcome = await self._follow(process, interruption)
        except TimeoutError:
            raise Violation(f"`{line}` did not finish within {OPERATION_S_MAX:.0f} s") from None
        finally:
            terminate.run()
            await process.wait()
        if listed and not outcome.succeeded:
            self.comment(f"exit status {outcome.status}: {outcome.message}")
        return outcome

    async def _follow(self, process: asyncio.subprocess.Process, interruption: Interruption | None) -> Outcome:
        assert process.stdout is not None
        assert process.stderr is not None
        lines: list[str] = []
        has_printed = asyncio.Event()
        is_interrupting = False

        async def read_progress(stream: asyncio.StreamReader) -> None:
            async for line in stream:
                lines.append(line.decode(errors="replace").strip())
                if interruption is not None and len(lines) >= interruption.lines:
                    has_printed.set()

        async def interrupt(how: Interruption) -> None:
            nonlocal is_interrupting
            if how.lines:
                await has_printed.wait()
            await asyncio.sleep(how.delay_s)
            is_interrupting = True
            self.comment(f"{how.delay_s:.1f} s after {repr(lines[-1]) if lines else 'its start'}: {how.description}")
            await how.act(process)

        interrupting = None if interruption is None else asyncio.create_task(interrupt(interruption))
        try:
            stdout, _, status = await asyncio.gather(
                process.stdout.read(), read_progress(process.stderr), process.wait()
            )
            if interrupting is not None and is_interrupting:
                await interrupting
        finally:
            if interrupting is not None:
                interrupting.cancel()
        # Python itself prints a traceback for a Ctrl-C that arrives before the command's first line.
        if "Traceback (most recent call last):" in lines and lines[-1] != "KeyboardInterrupt":
            raise Violation(f"the command crashed: {lines[-1]}")
        return Outcome(status, stdout, lines[-1] if lines else "", is_interrupting)
