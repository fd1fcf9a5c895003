"""A complete cluster in one process: the components of the real cluster plan on one event loop, without Ray."""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import structlog

from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import ClusterPorts, cluster_ports
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.component.chain_files import read_chain_id
from flashblocks.actors.component.process import create_component
from flashblocks.actors.links.jsonrpc.client import RpcClient
from tests.support.ports import reserve_ports
from tests.support.waiting import POLL_S, WAIT_S_MAX

PORT_ATTEMPTS = 200


class InProcessCluster:
    """The running components by name (`sequencer-0/builder`), and a client of the public RPC."""

    def __init__(self, components: dict[str, Any], tasks: dict[str, asyncio.Task[None]], rpc_url: str) -> None:
        self.components = components
        self._tasks = tasks
        self.endpoints = None
        self.rpc_url = rpc_url
        self.rpc = RpcClient(rpc_url, timeout_s=60.0)

    @property
    def leader(self) -> str | None:
        """The name of the leading group, or None."""
        conductors = [name for name in self.components if name.endswith("/conductor")]
        leading = [name for name in conductors if self.components[name].control.core.epoch is not None]
        return leading[0].partition("/")[0] if leading else None

    async def stop_group(self, group: str) -> None:
        """Stop all components of a group."""
        for name in [name for name in self.components if name.startswith(group + "/")]:
            await _cancel_and_wait(self._tasks.pop(name))
            await self.components.pop(name).close()


@asynccontextmanager
async def in_process_cluster(data_dir: Path, now: int, **options: Any) -> AsyncIterator[InProcessCluster]:
    """Run a cluster on the chain in a data directory. The first group leads."""
    chosen = ClusterOptions(
        **{
            "groups": 1,
            "proxies": 1,
            "page": False,
            "chain_id": read_chain_id(str(data_dir / "genesis.json")),
            **options,
        }
    )
    prepare_data_directory(data_dir, chosen, now)
    shape = {name: getattr(chosen, name) for name in ("groups", "proxies", "rpc_nodes", "ingresses")}
    components: dict[str, Any] = {}
    tasks: dict[str, asyncio.Task[None]] = {}
    async with AsyncExitStack() as stack:
        ports = _free_ports(shape, stack)
        plans = build_plan(chosen, ports, data_dir)
        for plan in plans:
            component = create_component(plan.component, plan.settings, structlog.get_logger())
            components[plan.actor_name] = component
            await component.start()
            stack.push_async_callback(component.close)
            task = tasks[plan.actor_name] = asyncio.create_task(component.run(), name=plan.actor_name)
            stack.push_async_callback(_cancel_and_wait, task)
        rpc = ports.rpc_nodes[0]
        system = InProcessCluster(components, tasks, f"http://127.0.0.1:{rpc}")
        system.endpoints = describe_endpoints(chosen, plans, pids={}, restarts={}, data_dir=data_dir, chain={})
        stack.push_async_callback(system.rpc.close)
        yield system


def _free_ports(shape: dict[str, int], stack: AsyncExitStack) -> ClusterPorts:
    """Reserve ports until the stack closes, below the ephemeral range and above those of real clusters."""
    for _ in range(PORT_ATTEMPTS):
        ports = cluster_ports(**shape, offset=random.randrange(11_000, 22_000))
        with suppress(OSError):
            for holder in reserve_ports(ports.all_ports()):
                stack.callback(holder.close)
            return ports
    raise AssertionError("no free block of ports")


async def eventually(poll: Callable[[], Awaitable[Any]], what: str = "a truthy result") -> Any:
    """Poll until the result is truthy, and return it."""
    deadline = time.monotonic() + WAIT_S_MAX
    while not (result := await poll()):
        assert time.monotonic() < deadline, f"timed out after {WAIT_S_MAX:.0f} s waiting for {what}"
        await asyncio.sleep(POLL_S)
    return result


async def _cancel_and_wait(task: asyncio.Task[None]) -> None:
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)
