"""The stack of test doubles, on the virtual clock."""

import asyncio
from dataclasses import replace
from functools import partial

import structlog
from msgspec import structs

from flashblocks.actors.builder import actor as builder
from flashblocks.actors.conductor import actor as conductor
from flashblocks.actors.fallback_el import actor as fallback_el
from flashblocks.actors.rollup_boost.actor import RollupBoost
from flashblocks.actors.rollup_boost.settings import Settings as BoostSettings
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.actors.rpc_node.settings import Settings as RpcNodeSettings
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.kernel import NULL_LOGGER
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.chaos.simulation.raft_node import SimulatedRaftNode
from flashblocks.chaos.simulation.upstream_boost import UpstreamRollupBoost
from flashblocks.chaos.simulation.upstream_client import UpstreamClient, imitate_op_rbuilder
from flashblocks.chaos.simulation.upstream_op_node import ReorganisingL1, UpstreamOpNode
from tests.support.virtual_clock import LOCALHOST
from tests.upstream.stack import L1_BLOCK_TIME_S, REMOTE_ADDRESS, VERIFIER, Stack

COMPONENTS = ("client", "builder", "rollup-boost", "op-node", "conductor", "rpc-node")
PORTS = {"rpc": 1, "engine": 2, "ws": 3, "raft": 4, "debug": 5}


class CheckedConductor(conductor.Conductor):
    """Asserts the core's invariants after every event."""

    async def start(self):
        dispatch = self.control.dispatch

        def dispatch_and_check(event):
            actions = dispatch(event)
            self.check()
            return actions

        self.control.dispatch = dispatch_and_check
        await super().start()


class StandIn:
    def __init__(self, server):
        self.start = server.start

    async def run(self):
        await asyncio.Event().wait()


def create_client(rpc_client, owner, url, **options):
    client = rpc_client(url, **options)
    client.remote_address = "" if url.startswith(f"http://{owner}/") else REMOTE_ADDRESS
    return client


async def pass_on(group, method, params, send):
    return await send()


class DoubleStack(Stack):
    is_infinitely_fast = True

    def __init__(self, world, directory, options):
        super().__init__(world.platform, directory, options)
        self.intercept = pass_on
        """Makes each single call of a conductor, so that a test can delay it."""
        self._world = world
        self._stand_ins = {}
        self._l1 = ReorganisingL1(int(world.time()), L1_BLOCK_TIME_S)
        self.create_chain(int(world.time()), self._l1.first_block.id)
        for name in (f"{owner}/{each}" for owner in (*self.groups, VERIFIER) for each in COMPONENTS):
            world.network.add(name, LOCALHOST, partial(self._create, name), DataDirectory(directory / name))

    def address(self, name, port):
        return f"{name}:{PORTS[port]}"

    async def start(self, name):
        self._world.network.slots[name].start()
        await asyncio.sleep(0.01)

    async def kill(self, name):
        self._world.network.slots[name].kill()

    def remote_client(self, name):
        return create_client(self.platform.rpc_client, "another host", self.url(name))

    def send_to_l1(self, envelope):
        self._l1.batches.append(envelope)

    def hang(self, name):
        self._world.network.slots[name].process.pause()

    def wake(self, name):
        self._world.network.slots[name].process.wake()

    async def serve(self, name, methods):
        self._stand_ins[name] = methods
        await self.start(name)

    async def l1_hash(self, number):
        return self._l1.block(number).hash

    async def reorganise_l1(self, depth):
        self._l1.reorganise(self._l1.head_number(self.now()) - depth + 1)

    def resets_requested(self, owner):
        return self._world.network.slots[f"{owner}/op-node"].component.resets_requested

    def _create_conductor_client(self, rpc_client, owner, url, **options):
        client = create_client(rpc_client, owner, url, **options)
        call = client.call
        client.call = lambda method, *params, **more: self.intercept(
            owner, method, params, partial(call, method, *params, **more)
        )
        return client

    def _create(self, name, process, disk):
        network = self._world.network
        platform = create_platform(network, process, [self.now() - self._world.clock.now])
        owner, _, component = name.partition("/")
        match component:
            case _ if name in self._stand_ins:
                return StandIn(platform.rpc_server("", PORTS["rpc"], self._stand_ins[name]))
            case "conductor":
                settings = conductor.Settings(**self.conductor_settings(owner))
                log = structlog.get_logger().bind(conductor=owner)
                platform = replace(
                    platform, rpc_client=partial(self._create_conductor_client, platform.rpc_client, owner)
                )
                create_raft = partial(SimulatedRaftNode, network, process)
                return disk.open(process, partial(CheckedConductor, settings, log, platform, create_raft))
            case "builder" if self.options.builder == "op-rbuilder":
                settings = builder.Settings(**self.builder_settings(owner) | {"peer_urls": []})
                imitate_op_rbuilder(created := builder.Builder(settings, NULL_LOGGER, platform))
                return created
            case "builder":
                return builder.Builder(builder.Settings(**self.builder_settings(owner)), NULL_LOGGER, platform)
            case "rpc-node":
                return RpcNode(RpcNodeSettings(**self.rpc_node_settings(name)), NULL_LOGGER, platform)
            case "client":
                ports = {"rpc_port": PORTS["rpc"], "engine_port": PORTS["engine"]}
                settings = fallback_el.Settings(name=owner, genesis_path=self.genesis_path, **ports)
                return UpstreamClient(self.options, settings, NULL_LOGGER, platform)
            case "rollup-boost":
                settings = BoostSettings(**self.rollup_boost_settings(owner))
                if self.options.has_own_rollup_boost:
                    return RollupBoost(settings, structlog.get_logger().bind(rollup_boost=owner), platform)
                return UpstreamRollupBoost(settings, platform, hides_hashes=not self.options.has_state_roots)
        options = structs.replace(self.options, follows_source=self.options.follows_source and owner != VERIFIER)
        return UpstreamOpNode(options, self.op_node_addresses(owner), self.config, self._l1, platform)
