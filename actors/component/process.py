"""Hosts one component: finds it by name, runs it, and ends it cleanly – in a plain process or inside a Ray worker."""

from __future__ import annotations

import asyncio
import gc
import importlib
import os
import signal
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

import msgspec

from flashblocks.actors.component import settings as settings_loader
from flashblocks.actors.component.chain_files import read_run_id
from flashblocks.actors.component.log_levels import parse_log_level
from flashblocks.actors.component.registry import EXTERNAL_COMPONENT, PROGRAM_KEY, locate_component
from flashblocks.tracing.context import set_run_name
from flashblocks.tracing.logs import Logger, forward_standard_library, get_logger

CLOSE_S_MAX = 3.0
CANCEL_S_MAX = 1.0


class Component(Protocol):
    """What every actor of the system offers to its host."""

    async def start(self) -> None:
        """Bind the sockets; returns when it serves."""

    async def run(self) -> None:
        """Work until cancelled; an exception is our own bug."""

    async def close(self) -> None:
        """Let go of everything, in bounded time, any number of times."""

    def status(self) -> dict[str, Any]:
        """What ``flashblocks status`` shows, as JSON values."""


class CannotStart(RuntimeError):
    """What the component needs does not work, and will not by itself; the text is for the operator."""


class ComponentExited(RuntimeError):
    """``run()`` returned although nobody asked it to."""


def settings_type(component: str) -> type[msgspec.Struct]:
    """The Settings struct of *component*; raises `KeyError` for an unknown component."""
    module, _ = locate_component(component)
    found: type[msgspec.Struct] = importlib.import_module(module).Settings
    return found


def create_component(component: str, values: Mapping[str, Any], log: Logger) -> Component:
    """Build *component* from its settings table; raises `flashblocks.actors.component.settings.SettingsError`.

    A table that names a program is that of a seat, whose program stands for the component.
    """
    if PROGRAM_KEY in values:
        component = EXTERNAL_COMPONENT
    if run := read_run_id(values):
        set_run_name(run)
    module, name = locate_component(component)
    settings = settings_loader.load(settings_type(component), values)
    instance: Component = getattr(importlib.import_module(module), name)(settings, log)
    return instance


def display_name(component: str) -> str:
    """The name used in logs: the component's own, or the class of one outside the table."""
    return component.rpartition(":")[2]


async def run_until_stopped(component: Component, stopping: asyncio.Event, on_started: Callable[[], None]) -> None:
    """Start *component*, run it until *stopping* is set, and close it.

    Whatever ``start`` or ``run`` raises comes out after ``close``.
    """
    runner: asyncio.Task[None] | None = None
    waiter = asyncio.create_task(stopping.wait())
    try:
        await component.start()
        on_started()
        runner = asyncio.create_task(component.run())
        await asyncio.wait({runner, waiter}, return_when=asyncio.FIRST_COMPLETED)
        if runner.done():
            runner.result()
            raise ComponentExited("run() returned")
    finally:
        waiter.cancel()
        if runner is not None:
            runner.cancel()
            await asyncio.wait({runner}, timeout=CANCEL_S_MAX)
        async with asyncio.timeout(CLOSE_S_MAX):
            await component.close()


def run_component(component: str, values: Mapping[str, Any]) -> int:
    """Run *component* in this process until SIGTERM or SIGINT; returns the exit status.

    Raises `flashblocks.actors.component.settings.SettingsError` before anything is started.
    """
    data_dir = values.get("data_dir")
    try:
        level = parse_log_level(values.get("log_level", "info"))
    except ValueError as error:
        raise settings_loader.SettingsError(f"--log-level: {error}") from None
    log = get_logger(
        display_name(component),
        int(values.get("group", 0)),
        log_dir=Path(data_dir) / "logs" if data_dir else None,
        level=level,
        stderr=True,
    )
    instance = create_component(component, values, log)
    forward_standard_library(log)
    return asyncio.run(_run_until_signal(instance, log))


def _on_started(log: Logger) -> None:
    # What is alive now (the modules) stays: without this every full collection would walk it, in the middle of a call.
    gc.collect()
    gc.freeze()
    log.info("serving", pid=os.getpid())


async def _run_until_signal(component: Component, log: Logger) -> int:
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stopping.set)
    try:
        await run_until_stopped(component, stopping, lambda: _on_started(log))
    except OSError as error:
        log.error(f"the component failed: {error}")  # a port that is taken, a disk that is full
        return 1
    except Exception:
        log.error("the component failed", exc_info=True)
        return 1
    log.info("ended")
    return 0
