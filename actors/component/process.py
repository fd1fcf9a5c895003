"""Lifecycle of one component, in a standalone process or a Ray worker: create it by name, run it, shut it down."""

import asyncio
import gc
import importlib
import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

import msgspec

from flashblocks.actors.component import settings as settings_loader
from flashblocks.actors.component.chain_files import read_chain_identity, read_run_id
from flashblocks.actors.component.crash_report import record_crashes
from flashblocks.actors.component.event_loop import ComponentLoop
from flashblocks.actors.component.fault_points import install_fault_hooks
from flashblocks.actors.component.full_collections import FullCollections
from flashblocks.actors.component.log_levels import parse_log_level
from flashblocks.actors.component.open_files import manage_open_files
from flashblocks.actors.component.registry import EXTERNAL_COMPONENT, PROGRAM_KEY, locate_component
from flashblocks.actors.component.restored_data import copy_restored_data
from flashblocks.actors.component.start_directory import absolute_path, start_directory
from flashblocks.tracing.context import set_run_name
from flashblocks.tracing.logs import Logger, forward_standard_library, get_logger
from flashblocks.wire.chain_identity import claim_directory

CLOSE_S_MAX = 3.0
CANCEL_S_MAX = 1.0
EXIT_S_MAX = 10.0


class Component(Protocol):
    """The lifecycle interface that every component implements."""

    async def start(self) -> None:
        """Bind the sockets, and return once the component is serving."""

    async def run(self) -> None:
        """Run until cancelled. Any exception is a bug."""

    async def close(self) -> None:
        """Release all resources in bounded time. Idempotent."""

    def status(self) -> dict[str, Any]:
        """Return the JSON-serialisable status shown by ``flashblocks status``."""


class CannotStart(RuntimeError):
    """A dependency of the component is broken and will not recover by itself. The message is for the operator."""


class ComponentExited(RuntimeError):
    """A component's ``run()`` returned without being cancelled."""


def settings_type(component: str) -> type[msgspec.Struct]:
    """Return the Settings struct of `component`; raise KeyError if the component is unknown."""
    module, _ = locate_component(component)
    found: type[msgspec.Struct] = importlib.import_module(module).Settings
    return found


def set_up_process(component: str, values: Mapping[str, Any], log_dir: Path | None, *, stderr: bool) -> Logger:
    """Prepare this process for running `component`, and return its logger.

    Raises:
        SettingsError: If the log level is invalid.
    """
    try:
        level = parse_log_level(values.get("log_level", "info"))
    except ValueError as error:
        raise settings_loader.SettingsError(f"--log-level: {error}") from None
    install_fault_hooks()
    log = get_logger(display_name(component), int(values.get("group", 0)), log_dir=log_dir, level=level, stderr=stderr)
    forward_standard_library(log)
    manage_open_files(log)
    record_crashes(values, log)
    return log


def create_runner(log: Logger) -> asyncio.Runner:
    """Return the runner of a component's event loop."""
    return asyncio.Runner(loop_factory=lambda: ComponentLoop(log))


def finish_startup(log: Logger) -> None:
    """Log that the component is serving, and exclude long-lived objects, such as modules, from garbage collection."""
    gc.collect()
    gc.freeze()
    FullCollections(asyncio.get_running_loop()).collect_when_due()
    log.info("serving", pid=os.getpid(), cpu_s=round(time.process_time(), 3))


def create_component(component: str, values: Mapping[str, Any], log: Logger) -> Component:
    """Create `component` from raw setting values.

    If the values include a ``program`` entry, an `ExternalBinary` runs that program in place of the component.

    Raises:
        SettingsError: If the values are invalid.
        OtherChainData: If the data directory belongs to another chain.
    """
    if PROGRAM_KEY in values:
        component = EXTERNAL_COMPONENT
    if directory := start_directory():  # for the paths of `up --set`
        paths = {key: path for key, path in values.items() if key.endswith("_path") and path}
        values = {**values, **{key: str(absolute_path(path, directory)) for key, path in paths.items()}}
    if run := read_run_id(values):
        set_run_name(run)
    module, name = locate_component(component)
    settings = settings_loader.load(settings_type(component), values)
    if data_dir := getattr(settings, "data_dir", ""):
        claim_directory(Path(data_dir), read_chain_identity(settings))
    copy_restored_data(component, settings, log)
    instance: Component = getattr(importlib.import_module(module), name)(settings, log)
    return instance


def display_name(component: str) -> str:
    """Return the name used in logs: the registered name, or the class name of a ``module:Class`` component."""
    return component.rpartition(":")[2]


async def run_until_stopped(component: Component, stopping: asyncio.Event, on_started: Callable[[], None]) -> None:
    """Start `component`, run it until `stopping` is set, and close it.

    An exception from ``start`` or ``run`` propagates after ``close``.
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
    """Run `component` in this process until SIGTERM or SIGINT, and return the exit status.

    Raises:
        SettingsError: If the settings are invalid. Nothing has been started in that case.
    """
    data_dir = values.get("data_dir")
    log = set_up_process(component, values, Path(data_dir) / "logs" if data_dir else None, stderr=True)
    instance = create_component(component, with_standalone_wildcards(component, values), log)
    with create_runner(log) as runner:
        return runner.run(_run_until_signal(instance, log))


def with_standalone_wildcards(component: str, values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Make 0.0.0.0 cover IPv6 for a standalone conductor, as in op-conductor. Elsewhere it would bypass a firewall."""
    if component != "conductor" or not socket.has_dualstack_ipv6():
        return values
    return {key: "::" if key.endswith("host") and value == "0.0.0.0" else value for key, value in values.items()}


def _limit_exit_time() -> None:
    """End the process with status 1 after `EXIT_S_MAX`, so that a hung thread or task cannot prevent its restart."""
    timer = threading.Timer(EXIT_S_MAX, os._exit, [1])
    timer.daemon = True
    timer.start()


async def _run_until_signal(component: Component, log: Logger) -> int:
    stopping = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stopping.set)
    try:
        await run_until_stopped(component, stopping, lambda: finish_startup(log))
    except OSError as error:
        log.error(f"component failed: {error}")  # for example a port in use or a full disk
        return 1
    except Exception:
        log.error("component failed", exc_info=True)
        return 1
    finally:
        _limit_exit_time()
    log.info("ended")
    return 0
