"""The op-node actor: sequences blocks while its group leads, and otherwise imports committed payloads.

This module wires up the core in `flashblocks.op_node`. The op-node queries its conductor for the open block before
building, commits every payload before inserting it, and imports the payloads that the conductor sends.
"""

import asyncio
import os
from typing import Any

from prometheus_client import CollectorRegistry

from flashblocks.actors.component.chain_files import read_genesis_hash, read_jwt_secret, read_start_time
from flashblocks.actors.component.dev_chain import is_dev_genesis_file
from flashblocks.actors.component.switches import SwitchStore
from flashblocks.actors.links.client_list import ClientList
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.jsonrpc.operator_events import record_operator_calls
from flashblocks.actors.links.jsonrpc.operator_methods import guard_operator_methods
from flashblocks.actors.links.jsonrpc.server import Access, Probes
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.op_node.deposits import DepositRegistry
from flashblocks.actors.op_node.driver import OpNodeDriver
from flashblocks.actors.op_node.gossip import Gossip
from flashblocks.actors.op_node.l1_checkpoints import CHECKPOINTS_METHOD, L1Checkpoints
from flashblocks.actors.op_node.rpc import OpNodeRpc
from flashblocks.actors.op_node.settings import Settings
from flashblocks.actors.op_node.switches import OpNodeSwitches
from flashblocks.actors.op_node.trace import OpNodeTrace
from flashblocks.execution.block.genesis_files import check_genesis, is_legacy_genesis
from flashblocks.op_node.core import OpNodeCore
from flashblocks.op_node.dev_clock import DevClock
from flashblocks.op_node.events import HeadInvalidatedEvent, MaxSafeLagSetEvent, RecoverModeSetEvent
from flashblocks.op_node.l1 import SimulatedL1, read_origin
from flashblocks.op_node.rollup import (
    RollupConfig,
    read_rollup_genesis_time,
    read_rollup_json,
    rollup_config_from_genesis,
)
from flashblocks.tracing.logs import Logger, last_warning, set_level
from flashblocks.wire.genesis_outline import read_json_outline
from flashblocks.wire.hexadecimal import to_int

MAINTENANCE_INTERVAL_S = 60.0


class OpNode:
    """One op-node process. It serves RPC as soon as it starts, even if the engine and the conductor are not up yet."""

    def __init__(
        self,
        settings: Settings,
        log: Logger,
        platform: Platform = REAL_PLATFORM,
        chain: tuple[RollupConfig, SimulatedL1] | None = None,
    ) -> None:
        platform = platform.for_chain_of(settings)
        self.settings = settings
        self.log = log
        config, l1 = chain or load_chain(settings)
        self.switches = SwitchStore(OpNodeSwitches, settings.data_dir, "op-node", log)
        sequencer = self.switches.current.sequencer
        stopped = settings.sequencer_stopped if sequencer is None else sequencer == "stopped"
        auto_start = not stopped and not settings.conductor_enabled
        self.core = OpNodeCore(config, l1, settings.sealing_duration_ms / 1000, auto_start)
        if settings.rewindable or is_dev_genesis_file(settings.genesis_path):
            self.core.driver.clock = DevClock(config)
        self.core.driver.skip_gap_before = settings.skip_gap_before
        self.core.driver.deposits_synced_number = l1.first_block.number
        self.core.engine_sync.enabled = settings.execution_layer_sync and bool(settings.peer_urls)
        secret = read_jwt_secret(settings.jwt_secret_path)
        self._engine = EngineClient(platform.rpc_client(settings.engine_url, jwt_secret=secret, signs_reads=True))
        self._conductor = platform.rpc_client(
            settings.conductor_url, jwt_secret=secret, timeout_s=settings.conductor_rpc_timeout_ms / 1000
        )
        self._peers = peers = ClientList(
            settings.peer_op_node_urls, lambda url: platform.rpc_client(url, jwt_secret=secret)
        )
        self._backfill = platform.backfill(settings.peer_urls, log)
        self._gossip = Gossip(peers if settings.gossip else [], log)
        registry = CollectorRegistry()
        self._trace = OpNodeTrace(
            config.l2_chain_id, platform.stages("op-node", settings.name, settings.data_dir, registry)
        )
        conductor = self._conductor if settings.conductor_enabled else None
        links = (self._engine, conductor, self._backfill, self._gossip)
        self._driver = OpNodeDriver(self.core, *links, platform, self._trace, registry, log)
        self._deposits = DepositRegistry(
            l1, peers, settings.data_dir, platform.schedule_time, self._driver.dispatch, log
        )
        self._checkpoints = L1Checkpoints(l1, peers, settings.data_dir, platform.schedule_time, log)
        self._engine_lifeline = platform.lifeline(settings.engine_url, self._on_engine_connection)
        self._peer_lifelines = ClientList(
            settings.peer_op_node_urls, lambda url: platform.lifeline(url, lambda up: None)
        )
        self._rpc = OpNodeRpc(
            settings, self._driver, self._engine, self._deposits, self.switches, platform.schedule_time, self.status
        )
        methods = {**self._rpc.methods(), CHECKPOINTS_METHOD: self._checkpoints.serve}
        methods = record_operator_calls(methods, self._trace.stages.tracer, f"{settings.name}/op-node")
        self.server = platform.rpc_server(
            settings.host,
            settings.rpc_port,
            guard_operator_methods(methods, secret, settings.operator_addresses),
            name="op-node",
            access=Access(method_secrets=[secret]),
            log=log,
            probes=self._probes,
            registry=registry,
        )

    async def start(self) -> None:
        """Apply the stored switches, load the stored L1 checkpoints and deposits, and bind the RPC port."""
        switches = self.switches.current
        if switches.recover_mode:
            self._driver.dispatch(RecoverModeSetEvent(True))
        if switches.max_safe_lag:
            self._driver.dispatch(MaxSafeLagSetEvent(switches.max_safe_lag))
        if switches.log_level is not None:
            set_level(self.log, switches.log_level)
        self._checkpoints.load()
        self._deposits.load()
        await self.server.start()
        self.log.info("op-node listening", url=self.server.url, engine=self.settings.engine_url)

    async def run(self) -> None:
        """Follow and sequence until cancelled."""
        self._engine_lifeline.start()
        for lifeline in self._peer_lifelines:
            lifeline.start()
        self._driver.dispatch(HeadInvalidatedEvent())
        async with asyncio.TaskGroup() as group:
            group.create_task(self._driver.tasks.wait())
            group.create_task(self._deposits.run(group))
            group.create_task(self._maintain_l1())

    async def update_addresses(self, settings: Settings) -> None:
        """Use the peers of `settings` from now on."""
        self.core.engine_sync.enabled = settings.execution_layer_sync and bool(settings.peer_urls)
        await self._backfill.set_urls(settings.peer_urls)
        await self._peers.set_urls(settings.peer_op_node_urls)
        for lifeline in await self._peer_lifelines.set_urls(settings.peer_op_node_urls):
            lifeline.start()

    async def _maintain_l1(self) -> None:
        while True:
            await self._checkpoints.update()
            await asyncio.sleep(MAINTENANCE_INTERVAL_S)
            self._deposits.prune(self.core.labels.finalized.l1_origin.number)

    async def close(self) -> None:
        """Close all connections and the server. Idempotent."""
        await self._driver.close()
        await self._engine_lifeline.close()
        await self._peer_lifelines.close()
        await self.server.close()
        await asyncio.gather(
            self._engine.close(),
            self._conductor.close(),
            self._deposits.close(),
            self._backfill.close(),
        )
        await asyncio.to_thread(self._trace.stages.close)

    def status(self) -> dict[str, Any]:
        """Return the role, the head and the sequencer phase, for `flashblocks status`."""
        core = self.core
        head = self.core.head
        target = core.engine_sync.target
        return {
            "component": "op-node",
            "name": self.settings.name,
            "group": self.settings.group,
            "pid": os.getpid(),
            "role": "sequencer" if core.driver.active else "follower",
            "engine_up": self._engine_lifeline.up,
            "number": None if head is None else head.number,
            "hash": None if head is None else "0x" + head.hash.hex(),
            "timestamp": None if head is None else head.timestamp,
            "clock_offset_s": round(core.driver.clock.offset_ms / 1000),
            "phase": core.driver.phase.value if core.driver.active else None,
            "peers": sum(lifeline.up for lifeline in self._peer_lifelines),
            "known_peers": len(self._peers),
            "waiting_payloads": len(core.queue),
            "last_warning": last_warning(self.log),
            "highest_block": None if target is None else target.payload.block_number,
            "switches": self.switches.describe() | ({"leader_overridden": True} if core.leader_overridden else {}),
        }

    def check(self) -> None:
        """Assert the core's invariants."""
        self.core.check()

    def _on_engine_connection(self, up: bool) -> None:
        self.log.info("engine up" if up else "engine down", url=self.settings.engine_url)
        if up:
            self._driver.dispatch(HeadInvalidatedEvent())

    def _probes(self) -> Probes:
        if self.core.head is None:
            return Probes(ready=(503, "the engine's head is not known yet"))
        return Probes()


def load_chain(settings: Settings) -> tuple[RollupConfig, SimulatedL1]:
    """Load the rollup configuration and the simulated L1 from a genesis file or a rollup.json."""
    file = read_json_outline(settings.genesis_path)
    try:
        return _parse_chain(file, settings)
    except ValueError as error:
        raise ValueError(f"{settings.genesis_path}: {error}") from None


def _parse_chain(file: Any, settings: Settings) -> tuple[RollupConfig, SimulatedL1]:
    rollup = isinstance(file, dict) and "l2_chain_id" in map(str.casefold, file)
    file = file if rollup else check_genesis(file, with_state=False, legacy=is_legacy_genesis(settings.genesis_path))
    genesis_time = read_rollup_genesis_time(file) if rollup else to_int(file["timestamp"], "timestamp")
    start_time = read_start_time(settings.genesis_path) or genesis_time
    l1 = SimulatedL1(settings.l1_seed.encode(), start_time, origin=read_origin(file))
    if rollup:
        return read_rollup_json(file, l1.first_block.id, start_time), l1
    genesis_hash = read_genesis_hash(settings.genesis_hash, settings.genesis_path)
    return rollup_config_from_genesis(file, genesis_hash, l1.first_block.id, settings.block_time_s, start_time), l1
