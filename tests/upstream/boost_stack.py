"""The real rollup-boost and our conductor as processes, between doubles that run in the test's process."""

import asyncio
from dataclasses import replace
from functools import partial

from flashblocks.actors.builder import actor as builder
from flashblocks.actors.component.process import run_until_stopped
from flashblocks.actors.fallback_el import actor as fallback_el
from flashblocks.actors.links.platform import REAL_PLATFORM
from flashblocks.chaos.simulation.kernel import NULL_LOGGER
from flashblocks.chaos.simulation.upstream_client import UpstreamClient
from flashblocks.chaos.simulation.upstream_op_node import ReorganisingL1, UpstreamOpNode
from flashblocks.wire.keccak import keccak256
from tests.upstream.real_stack import HOST, RealStack
from tests.upstream.stack import L1_BLOCK_TIME_S, Stack

PROCESSES = ("rollup-boost", "conductor")


class BoostStack(RealStack):
    def __init__(self, directory, options):
        super().__init__(directory, options)
        self._l1 = ReorganisingL1(int(self.now()), L1_BLOCK_TIME_S)
        self.create_chain(int(self.now()), self._l1.first_block.id)
        self._doubles = {}
        self.cleanup.push_async_callback(self._stop_doubles)

    async def start_all(self):
        await Stack.start_all(self)

    async def start(self, name):
        if name.partition("/")[2] in PROCESSES:
            await super().start(name)
            return
        stopping, started = asyncio.Event(), asyncio.Event()
        self._doubles[name] = (
            stopping,
            asyncio.create_task(run_until_stopped(self._create(name), stopping, started.set)),
        )
        await asyncio.wait_for(started.wait(), 60)

    async def kill(self, name):
        if name not in self._doubles:
            await super().kill(name)
            return
        stopping, task = self._doubles.pop(name)
        stopping.set()
        await task

    async def _stop_doubles(self):
        await asyncio.gather(*map(self.kill, list(self._doubles)))

    def _create(self, name):
        owner, _, component = name.partition("/")
        if component == "builder":
            return builder.Builder(builder.Settings(**self.builder_settings(owner)), NULL_LOGGER)
        if component == "client":
            ports = {"rpc_port": self.port(name), "engine_port": self.port(name, "engine")}
            files = {"genesis_path": self.genesis_path, "jwt_secret_path": self.secret_path(name)}
            settings = fallback_el.Settings(name=owner, second_opinions=False, **files, **ports)
            return UpstreamClient(self.options, settings, NULL_LOGGER, REAL_PLATFORM)
        platform = replace(REAL_PLATFORM, rpc_client=partial(self._create_client, owner), rpc_server=create_server)
        return ClosableOpNode(self.options, self.op_node_addresses(owner), self.config, self._l1, platform)

    def _create_client(self, owner, url, **options):
        client = REAL_PLATFORM.rpc_client(url, jwt_secret=keccak256(owner.encode()), **options)
        self.cleanup.push_async_callback(client.close)
        return client


def create_server(host, port, methods):
    return REAL_PLATFORM.rpc_server(HOST, port, methods, name="op-node", log=NULL_LOGGER)


class ClosableOpNode(UpstreamOpNode):
    async def close(self):
        await self._tasks.close()
        await self.server.close()
