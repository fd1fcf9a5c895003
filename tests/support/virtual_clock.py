"""Run an async test on the simulator's virtual clock and in-memory network, so that the machine's speed is irrelevant.

    @on_virtual_clock
    async def test_something(world: World, tmp_path: Path) -> None:
        builder = await world.start(Builder(settings, log, world.platform))
        engine = world.platform.rpc_client(builder.client.engine_server.url)
        await asyncio.sleep(2)  # takes no real time

Computation takes no virtual time, and a message takes under a millisecond. `asyncio.to_thread` runs inline. An
exception in any task or callback of a component fails the test. Synchronous fixtures work; asynchronous ones do not.
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack
from functools import wraps
from typing import Any

from flashblocks.actors.links.platform import Platform
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.kernel import Process, VirtualClock
from flashblocks.chaos.simulation.network import ComponentSlot, Network
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.raft_node import raft_overrides

LOCALHOST = "127.0.0.1"
START_UNIX_S = 1_710_000_000
"""`platform.schedule_time()` when a test starts. It is in the past, so it is before the real time on every day."""
START_MONOTONIC_S = 1024.0
"""Not zero, which code may use to mean "never"."""
TEST_S_MAX = 900.0
STEP_S = 0.01


class World:
    """A virtual clock and a network. The test and all that it creates with `platform` share the host 127.0.0.1."""

    def __init__(self, seed: int = 0) -> None:
        self.clock = VirtualClock(seed)
        self.clock.now = START_MONOTONIC_S
        self.clock.overrides = raft_overrides(self.clock)
        self.network = Network(self.clock)
        self.process = Process(self.clock, LOCALHOST, LOCALHOST)
        self.network.add(LOCALHOST, LOCALHOST, lambda process, disk: None).process = self.process
        self.platform = self._platform_of(self.process)
        self.cleanup = AsyncExitStack()
        """Unwound on the virtual clock when the test ends."""

    def time(self) -> float:
        """Return the virtual Unix time."""
        return self.platform.schedule_time()

    async def sleep_until(self, unix_s: float) -> None:
        """Sleep until the virtual Unix time `unix_s`."""
        await asyncio.sleep(unix_s - self.time())

    async def start[T](self, component: T) -> T:
        """Start and run a component that was created with `platform`. It is closed when the test ends."""
        started: Any = component
        self.cleanup.push_async_callback(started.close)
        await started.start()
        if hasattr(started, "run"):
            self.cleanup.push_async_callback(_cancel, self.process.spawn(started.run()))
        return component

    def spawn(self, name: str, create: Callable[[Platform], Any], disk: DataDirectory | None = None) -> ComponentSlot:
        """Run a component as its own process, at `http://NAME:PORT`.

        The slot has `component`, `kill()`, `start()`, `pause()` and `wake()`. A killed component is not closed. The
        faults of `disk` apply to the component's files while `DISK_OVERRIDES` are in place.
        """

        def start(process: Process, disk: DataDirectory | None) -> Any:
            platform = self._platform_of(process)
            return create(platform) if disk is None else disk.open(process, lambda: create(platform))

        slot = self.network.add(name, LOCALHOST, start, disk)
        slot.start()
        return slot

    def run[T](self, body: Awaitable[T]) -> T:
        """Run `body` to its end and return its result; fail if it takes more than TEST_S_MAX virtual seconds."""
        task = self.process.spawn(self._run_and_clean_up(body))
        try:
            with self.clock.as_running_loop():
                while not task.done():
                    assert self.clock.now < START_MONOTONIC_S + TEST_S_MAX, f"still waiting in {_await_chain(body)}"
                    self.clock.run(self.clock.now + STEP_S)
            return task.result()
        finally:
            self.clock.shut_down()

    async def _run_and_clean_up[T](self, body: Awaitable[T]) -> T:
        async with self.cleanup:
            return await body

    def _platform_of(self, process: Process) -> Platform:
        return create_platform(self.network, process, [START_UNIX_S - START_MONOTONIC_S])


def on_virtual_clock(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Turn an async test into one that runs in a new `World`, which it receives if it has a parameter `world`."""
    signature = inspect.signature(test)

    @wraps(test)
    def run(**fixtures: Any) -> None:
        world = World()
        world.run(test(**fixtures, **({"world": world} if "world" in signature.parameters else {})))

    del run.__wrapped__  # otherwise pytest would find the coroutine function and its `world` parameter
    run.__signature__ = signature.replace(parameters=[p for p in signature.parameters.values() if p.name != "world"])
    return run


async def _cancel(task: asyncio.Task[Any]) -> None:
    task.cancel()
    await asyncio.wait([task])


def _await_chain(awaitable: Any) -> str:
    """Describe the chain of coroutines that `awaitable` is suspended in."""
    places = []
    while (frame := getattr(awaitable, "cr_frame", None)) is not None:
        places.append(f"{frame.f_code.co_name}:{frame.f_lineno}")
        awaitable = awaitable.cr_await
    return " > ".join(places)


def now() -> float:
    return asyncio.get_running_loop().time()
