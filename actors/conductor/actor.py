"""The conductor process: leader election, health checks, the control loop, and the source of the public stream.

This module connects the sans-I/O logic in `flashblocks.conductor` and `flashblocks.replicated_state` to sockets.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from prometheus_client import CollectorRegistry

from flashblocks.actors.component.chain_files import read_genesis_hash, read_genesis_number, read_jwt_secret
from flashblocks.actors.component.dev_chain import is_dev_genesis_file
from flashblocks.actors.component.restored_data import read_restore_rewind, read_restored_head
from flashblocks.actors.component.secret_files import follow_secret
from flashblocks.actors.component.switches import SwitchStore
from flashblocks.actors.conductor.builder_watch import BuilderWatch
from flashblocks.actors.conductor.clock_guard import ClockGuard
from flashblocks.actors.conductor.control import ControlLoop, health_limits
from flashblocks.actors.conductor.edge_watch import PROBE_METHOD, EdgeWatch
from flashblocks.actors.conductor.engine_calls import EngineCalls
from flashblocks.actors.conductor.metrics import ConductorMetrics
from flashblocks.actors.conductor.miner_relay import MERGE_METHOD, MinerRelay
from flashblocks.actors.conductor.neighbours import NeighbourCheck
from flashblocks.actors.conductor.op_node_client import QUERY_S_MAX, OpNodeClient
from flashblocks.actors.conductor.op_node_repair import OpNodeRepair
from flashblocks.actors.conductor.override_restart import READINESS_METHOD, OverrideRestart
from flashblocks.actors.conductor.peer_client import PeerClient, admit_peers
from flashblocks.actors.conductor.peers import QUERY_S_MAX as PEER_S_MAX
from flashblocks.actors.conductor.peers import PeerPoller
from flashblocks.actors.conductor.problems import (
    RefusedCallers,
    describe_adoption,
    describe_cut,
    describe_group,
    describe_open_block,
    describe_reset,
    describe_voters,
    explain_stay,
)
from flashblocks.actors.conductor.raft_supervisor import RaftSupervisor
from flashblocks.actors.conductor.rewind_check import OLDEST_METHOD, RewindCheck
from flashblocks.actors.conductor.rewinds import RewindRpc
from flashblocks.actors.conductor.rollup_boost_client import RollupBoostClient
from flashblocks.actors.conductor.rpc import ConductorRpc
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.conductor.start_block import StartBlockCheck
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.stream import StreamOutput
from flashblocks.actors.conductor.switches import ConductorSwitches
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient
from flashblocks.actors.links.jsonrpc.operator_events import record_operator_calls
from flashblocks.actors.links.jsonrpc.operator_methods import guard_operator_methods, require_token
from flashblocks.actors.links.jsonrpc.server import Access, Probes
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.conductor import events
from flashblocks.conductor.edge import EdgeCut
from flashblocks.conductor.health import Readiness
from flashblocks.raft.channel import check_tls_policy
from flashblocks.raft.leader_loss import LeaderLoss
from flashblocks.raft.node import RaftCallbacks, RaftNode
from flashblocks.raft.settings import RaftSettings, read_password, split_address
from flashblocks.replicated_state.commands import StateChange
from flashblocks.tracing.fault_spans import RECORD_FAULT_METHOD, FaultTrace
from flashblocks.tracing.logs import Logger, last_warning
from flashblocks.wire.frames import Frame, RewindFrame
from flashblocks.wire.jwt import derive_peer_secret, derive_stream_secret
from flashblocks.wire.pasted import HASH_BYTES, parse_block_number, parse_hex

EXECUTION_S_MAX = 0.5
SHUTDOWN_TRANSFER_S_MAX = 1.0
RAFT_DIRECTORY = "raft"


class Conductor:
    """One conductor. It serves as soon as `start` returns; other components may start later, in any order."""

    def __init__(
        self,
        settings: Settings,
        log: Logger,
        platform: Platform = REAL_PLATFORM,
        create_raft: Callable[[RaftSettings, RaftCallbacks], RaftNode] = RaftNode,
    ) -> None:
        platform = platform.for_chain_of(settings)
        self.settings = settings = _with_implied_values(settings)
        self.log = log
        self._platform = platform
        self.switches = SwitchStore(ConductorSwitches, settings.data_dir, "conductor", log)
        raft_settings = build_raft_settings(settings, platform)
        if len(raft_settings.peers) > 1 and not platform.simulated:  # a single member needs no link
            check_tls_policy()
        callbacks = RaftCallbacks(self._on_raft_change, self._on_leadership, self._on_leader_loss, self._on_raft_fault)
        self.raft = create_raft(raft_settings, callbacks)
        self.journal = RaftSupervisor(self.raft, raft_settings.data_dir, raft_settings.required_free_bytes, log)
        restore = read_restore_rewind(settings.genesis_path)
        self.clock = ClockGuard(
            self.raft, platform.schedule_time, None if settings.rewindable else settings.block_time_s
        )
        restore_epoch = 0 if restore is None else restore.epoch
        genesis = raft_settings.genesis_number, raft_settings.genesis_hash
        self.state_selector = StateSelector(self.raft, self.clock, self._on_state_change, genesis, restore_epoch)
        self._override_restart = OverrideRestart(raft_settings.data_dir, self.state_selector, log)
        registry = CollectorRegistry()
        stages = platform.stages("conductor", settings.name, settings.data_dir, registry)
        self.trace = ConductorTrace(
            self.raft, stages, settings.name, settings.genesis_path, settings.block_time_s, platform.monotonic, log
        )
        self._secret = read_jwt_secret(settings.jwt_secret_path)
        self._peer_secret = derive_peer_secret(raft_settings.password)
        self._create_streams(restore, registry)
        self._create_control(raft_settings.genesis_number)
        self._start_check = StartBlockCheck(genesis, self.control.core, self.op_node, self.execution, log)
        self._create_peer_links()
        self._create_servers(registry)
        self._lifeline = platform.lifeline(settings.op_node_url, self._on_op_node_connection)
        self.builder_watch = None
        if settings.builder_url:
            self.builder_watch = BuilderWatch(settings.builder_url, self._secret, self.control, platform, log)

    def _create_streams(self, restore: RewindFrame | None, registry: CollectorRegistry) -> None:
        """Create the link on which rollup-boost submits flashblocks, and the stream that publishes them."""
        settings, platform, secret, log = self.settings, self._platform, self._secret, self.log
        self.rollup_boost = platform.frame_client(
            settings.rollup_boost_ws_url,
            self._on_rollup_boost_frame,
            self._on_rollup_boost_connection,
            on_foreign=self._on_rollup_boost_json,
            secret=secret,
        )
        self.stream_server = platform.frame_server(
            settings.host,
            settings.ws_port,
            "/ws",
            greet=lambda query: self.control.core.router.initial_frames(
                self.state_selector.replicated_state, query.start, restore
            ),
            traceparent_in_metadata=settings.traceparent_in_metadata,
            own_secret=derive_stream_secret(secret),
        )
        self.stream = StreamOutput(self.stream_server, self.rollup_boost, platform.fault_point, self.trace, log)
        self.metrics = ConductorMetrics(
            registry,
            self.rollup_boost,
            self.stream_server,
            self.raft,
            split_address(settings.raft_peers[settings.name], settings.name)[0],
            published=lambda: self.stream.published_count,
            publishing=lambda: self.control.core.epoch is not None,
            overridden=lambda: self.control.core.override.is_set,
            can_lead=lambda: self.control.core.control.readiness in (Readiness.WITHOUT_BUILDER, Readiness.READY),
            clock_offset_s=self.clock.offset_s,
        )

    def _create_control(self, genesis_number: int) -> None:
        """Create the clients of this group's components, and the control loop that uses them."""
        settings, platform, secret, log = self.settings, self._platform, self._secret, self.log
        op_node = platform.rpc_client(settings.op_node_url, jwt_secret=secret, timeout_s=QUERY_S_MAX)
        self.op_node = OpNodeClient(op_node, self.trace.headers, self.clock.quorum_time, log, self.trace.on_imported)
        self.engine = EngineClient(platform.rpc_client(settings.rollup_boost_url, jwt_secret=secret, signs_reads=True))
        self.execution = platform.rpc_client(settings.execution_url, jwt_secret=secret, timeout_s=EXECUTION_S_MAX)
        own_blocks = platform.backfill(
            [settings.execution_url] if settings.execution_url else [], log, jwt_secret=secret
        )
        self._peer_blocks = platform.backfill(settings.peer_execution_urls, log)
        self.op_node_repair = OpNodeRepair(self.op_node, self.engine, self.execution, self._peer_blocks, log)
        query_client = partial(platform.rpc_client, timeout_s=settings.rollup_boost_healthcheck_timeout_s)
        debug_client = query_client(settings.rollup_boost_debug_url) if settings.rollup_boost_debug_url else None
        boost_client = RollupBoostClient(query_client(settings.rollup_boost_url, jwt_secret=secret), debug_client, log)
        self.edge = EdgeWatch(
            self.raft,
            self.stream_server.pings,
            lambda: boost_client.client if self.rollup_boost.speaks_frames else None,
            self._on_edge_cuts,
        )
        self.neighbours = NeighbourCheck(lambda: self.settings, self.op_node, boost_client, self.execution, log)
        self._rewind_execution = platform.rpc_client(  # rollup-boost forwards the calls to the same client
            settings.execution_url or settings.rollup_boost_url, jwt_secret=secret
        )
        self._rewind_check = RewindCheck(
            settings.name,
            self.state_selector,
            self._rewind_execution,
            self._operator_clients(),
            log,
            genesis_number=genesis_number,
        )
        self.control = ControlLoop(
            settings,
            self.state_selector,
            self.op_node,
            self.op_node_repair,
            EngineCalls(self.engine, self.op_node, platform.schedule_time, log),
            self.stream,
            boost_client,
            self.execution,
            own_blocks,
            self._rewind_check,
            platform.random_float,
            self.trace,
            self.metrics,
            log,
            self.edge.stream_cut_off_s,
            self._override_restart.store,
        )

    def _create_peer_links(self) -> None:
        """Create what talks to the other conductors, besides Raft."""
        settings, platform, secret, log = self.settings, self._platform, self._secret, self.log
        self.peers = PeerPoller(
            self._polling_clients(),
            self.control.dispatch,
            log,
            self._on_peer_identity,
            self.trace.blocks.on_imported,
            self.trace.on_peer_gap,
            self.edge.on_peer_counts,
        )
        self.miner_relay = MinerRelay(
            settings.name,
            self.switches,
            platform.rpc_client(settings.rollup_boost_url, jwt_secret=secret),
            list(self._rewind_check.peers.values()),
            platform.schedule_time,
            log,
        )
        self._peer_tasks: list[asyncio.Task[None]] = []

    def _create_servers(self, registry: CollectorRegistry) -> None:
        settings, platform, secret, log = self.settings, self._platform, self._secret, self.log
        self.rpc = ConductorRpc(
            settings,
            self.state_selector,
            self.control,
            self.switches,
            self.miner_relay,
            self.peers,
            self.edge,
            self.op_node,
            self.execution,
            self.trace,
            log,
        )
        self.rewinds = RewindRpc(self.state_selector, self.control, self._rewind_check)
        commit = {"conductor_commitUnsafePayload": self.control.commit_unsafe_payload}
        unguarded = self.rpc.methods() | commit
        unguarded[RECORD_FAULT_METHOD] = FaultTrace(self.trace.stages.tracer).record
        unguarded[READINESS_METHOD] = self._override_restart.withhold(self.rpc.readiness)
        methods = guard_operator_methods(unguarded, secret, settings.operator_addresses) | self.rewinds.methods(secret)
        for name, method in (MERGE_METHOD, self.miner_relay.merge), (OLDEST_METHOD, self._rewind_check.oldest_state):
            methods[name] = admit_peers(self._peer_secret, method, methods[name])
        methods |= require_token(secret, {PROBE_METHOD: self.edge.probe_for_peer})
        methods = record_operator_calls(methods, self.trace.stages.tracer, f"{settings.name}/conductor")
        self._refused_callers = RefusedCallers(platform.monotonic, log)
        self.server = platform.rpc_server(
            settings.host,
            settings.rpc_port,
            {**self._refused_callers.watch(methods), "flashblocks_status": self._status_method},
            name="conductor",
            access=Access(method_secrets=[secret, self._peer_secret]),
            log=log,
            probes=self._probes,
            registry=registry,
        )
        self.metrics_server = platform.rpc_server(
            settings.metrics_host or settings.host,
            settings.metrics_port,
            {},
            name="conductor metrics",
            log=log,
            probes=self._probes,
            exposed_registry=registry,
        )

    async def start(self) -> None:
        """Open the Raft journal, join the Raft cluster and bind the ports."""
        connect = partial(self._platform.rpc_client, timeout_s=PEER_S_MAX)
        await self._override_restart.wait_for_standalone_peer(self._peer_urls, connect)
        await self.journal.open()
        if self.switches.current.paused:
            self.control.dispatch(events.ConductorPausedEvent())
        if self.switches.current.stopped:
            self.control.dispatch(events.ConductorStoppedEvent())
        await self.stream_server.start()
        await self.server.start()
        if self.settings.metrics_enabled:
            try:
                await self.metrics_server.start()
            except OSError as error:  # the RPC port has the metrics too
                self.log.warning("the metrics port is not served", port=self.settings.metrics_port, error=str(error))
        await self._override_restart.restore(self.op_node)
        self.log.info("conductor started", rpc=self.server.url, ws=self.stream_server.port)

    async def run(self) -> None:
        """Run until cancelled. A bug in the Raft node raises here, so that the process exits and is restarted."""
        self._lifeline.start()
        await self.rollup_boost.start()
        self._start_peer_tasks()
        if self.builder_watch is not None:
            self.control.tasks.spawn(self.builder_watch.run(), "watch builder")
        for name, loop in {
            "tick": self.control.run_ticker(),
            "override reminder": self.control.override_executor.run_reminder(),
            "supervise raft": self.journal.supervise(),
            "rollup-boost connection": self.rollup_boost.run(),
            "check neighbours": self.neighbours.run(),
            "check start block": self._start_check.run(),
            "public stream": self.stream_server.run(),
        }.items():
            self.control.tasks.spawn(loop, name)
        self.control.dispatch(events.RunningChangedEvent(True))
        try:
            await self.control.tasks.wait()
        finally:
            self.control.dispatch(events.RunningChangedEvent(False))

    async def close(self) -> None:
        """Shut down in bounded time; idempotent. A leader first transfers leadership, which avoids a failover."""
        if self.raft.is_leader:
            with contextlib.suppress(Exception):
                async with asyncio.timeout(SHUTDOWN_TRANSFER_S_MAX):
                    await self.control.transfer(None, "conductor shutting down")
        await self.control.close()
        await self._lifeline.close()
        if self.builder_watch is not None:
            await self.builder_watch.close()
        await self.rollup_boost.close()
        await self.server.close()
        await self.metrics_server.close()
        await self.stream_server.close()
        clients = (self.op_node, self.peers, self.execution, self.engine, self.op_node_repair, self.miner_relay)
        await asyncio.gather(*(client.close() for client in clients), self._rewind_execution.close())
        await self.raft.close()
        await asyncio.to_thread(self.trace.stages.close)

    # Peers

    async def update_addresses(self, settings: Settings) -> None:
        """Use the address lists of `settings` from now on. This does not change the Raft membership."""
        for task in self._peer_tasks:
            task.cancel()
        await asyncio.gather(*self._peer_tasks, return_exceptions=True)
        self.settings = self.rpc.settings = self.rpc.membership.settings = settings
        self.raft.set_peers(settings.raft_peers, settings.raft_joining_peers)
        self.control.dispatch(events.PeersChangedEvent(tuple(self._peer_urls), health_limits(settings).min_peer_count))
        await self._peer_blocks.set_urls(settings.peer_execution_urls)
        await self.peers.set_clients(self._polling_clients())
        self._rewind_check.peers = self._operator_clients()
        await self.miner_relay.set_peers(list(self._rewind_check.peers.values()))
        self._start_peer_tasks()

    @property
    def _peer_urls(self) -> dict[str, str]:
        return {node: url for node, url in self.settings.peer_urls.items() if node != self.settings.name}

    def _polling_clients(self) -> dict[str, RpcClient]:
        return {node: self._platform.rpc_client(url, timeout_s=PEER_S_MAX) for node, url in self._peer_urls.items()}

    def _operator_clients(self) -> dict[str, PeerClient]:
        return {node: PeerClient(url, self._peer_secret, self._platform) for node, url in self._peer_urls.items()}

    async def _on_peer_identity(self, node: str, responder: str) -> None:
        if node in self._rewind_check.peers:  # the miner relay has the same clients
            await self._rewind_check.peers[node].on_identity(node, responder)

    def _peer_problems(self) -> list[str]:
        return [*sorted(self.raft.status().get("unreachable", {}).values()), *self.peers.problems]

    def _start_peer_tasks(self) -> None:
        spawn = self.control.tasks.spawn
        create_client = partial(self._platform.rpc_client, jwt_secret=self._secret)
        tasks = (
            spawn(self.peers.run(), "poll peers"),
            spawn(self.miner_relay.run(), "relay miner settings"),
            spawn(self.edge.run(self._peer_urls, create_client), "watch the edge"),
        )
        self._peer_tasks = [task for task in tasks if task is not None]

    # Callbacks

    def _on_raft_change(self, change: StateChange, replayed: bool) -> None:
        self.control.on_raft_change(change, replayed)  # outside an override, this leads to `_on_state_change`

    def _on_state_change(self, change: StateChange, replayed: bool) -> None:
        self.trace.on_state_change(change, replayed)
        self.control.on_state_change(change, replayed)

    def _on_leader_loss(self, term: int, loss: LeaderLoss | None) -> None:
        self.trace.on_leader_loss(term, loss)
        self.control.on_leader_loss(loss)

    def _on_raft_fault(self, fault: str) -> None:
        self.journal.on_fault(fault)

    def _on_leadership(self, leading: bool, term: int) -> None:
        if not self.state_selector.override_active:
            self.trace.on_leadership(leading, term)
        self.control.on_leadership(leading, term)
        self.peers.on_leadership(leading)
        if leading:
            self.edge.on_elected()

    def _on_edge_cuts(self, cuts: tuple[EdgeCut, ...]) -> None:
        for problem in self._edge_problems():
            self.log.warning("cut off from the edge", problem=problem)
        self.control.dispatch(events.EdgeCutsEvent(cuts))

    def _on_op_node_connection(self, up: bool) -> None:
        self.neighbours.on_connection()
        self.control.on_op_node_connection(up)

    def _on_rollup_boost_connection(self, up: bool) -> None:
        self.neighbours.on_connection()
        self.control.on_rollup_boost_connection(up, is_upstream=not self.rollup_boost.speaks_frames)

    def _on_rollup_boost_json(self, message: str | bytes) -> None:
        self.control.on_rollup_boost_json(message)

    def _on_rollup_boost_frame(self, frame: Frame) -> None:
        self.control.on_rollup_boost_frame(frame)

    # Status and probes

    async def _status_method(self) -> dict[str, Any]:
        return self.status()

    def status(self) -> dict[str, Any]:
        """Return the conductor's role, health, leader epoch and chain position."""
        state = self.state_selector.replicated_state
        core = self.control.core
        control = self.control.core.control
        open_block = state.open_block
        switches = {"paused": control.paused, "stopped": control.stopped, "leader_overridden": core.override.is_set}
        return {
            "component": "conductor",
            "name": self.settings.name,
            "group": self.settings.group,
            "pid": os.getpid(),
            "role": "overridden"
            if self.state_selector.override_active
            else "leader"
            if self.raft.is_leader
            else "follower",
            "leader": self.raft.leader(),
            "health": control.health.unhealthy_reason.name.lower() if not control.health.healthy else "healthy",
            "readiness": control.readiness.name.lower(),
            "link_was_slow": core.link_was_slow,
            "active": control.active,
            "paused": control.paused,
            "switches": {name: True for name, is_set in switches.items() if is_set},
            "epoch": state.epoch,
            "owner": state.owner,
            "publishing": core.epoch is not None,
            "number": open_block.number if open_block is not None else state.head_number,
            "index": open_block.last_index if open_block is not None else None,
            "sealed": state.head_number,
            "rewind_count": state.rewind_count,
            "clock_ahead_s": self.clock.offset_s(),
            "clock_disagreement_s": self.raft.clock_disagreement_s(),
            "forks": core.fork_schedule,
            "rollup_boost": core.observed.rollup_boost_status,
            "published": self.stream.published_count,
            "subscribers": len(self.stream_server.peers),
            "stays_because": explain_stay(core),
            "edge": self.edge.counts,
            "edge_problems": self._edge_problems(),
            "last_warning": last_warning(self.log),
            "problems": [*self._problems(), *self._peer_problems()],
            "last_failover": self.trace.failover.last_summary,
            "raft": self.raft.status(),
            "raft_peers": sorted(self.settings.raft_peers),
            "raft_joining_peers": sorted(self.settings.raft_joining_peers),
        }

    def _edge_problems(self) -> list[str]:
        return [describe_cut(cut, self.stream_server.port) for cut in self.edge.cuts]

    def _problems(self) -> list[str]:
        builder = None if self.builder_watch is None else self.builder_watch.problem
        group = describe_group(self.control.core, self.control.unhealthy_for_s, self.op_node_repair.failure, builder)
        configured = {*self.settings.raft_peers, *self.settings.raft_joining_peers}
        voters = describe_voters({each.id for each in self.raft.members() if each.voter}, configured, self.clock)
        configuration = [*self._start_check.problems, *self.neighbours.problems]
        reset = describe_reset(self.op_node.reset_awaited_s)
        block = describe_open_block(
            self.control.core, self.settings.block_time_s, is_dev_chain=self.settings.rewindable
        )
        # A wrong start block also fails the adoption, and has another remedy.
        failure = "" if self._start_check.problems else self.control.adoption_failure
        adoption = describe_adoption(self.control.core, failure)
        return [*configuration, *self._refused_callers.problems(), *voters, *reset, *adoption, *block, *group]

    def check(self) -> None:
        """Assert the invariants that hold between events."""
        self.control.core.check_invariants()

    def _probes(self) -> Probes:
        group_health = self.control.core.control.health
        health = (200, "OK") if group_health.healthy else (503, group_health.unhealthy_reason.value)
        ready = (200, "OK") if self.raft.leader() is not None else (503, "no raft leader")
        return Probes(health, ready)


def _with_implied_values(settings: Settings) -> Settings:
    rollup_boost_url = settings.rollup_boost_url or settings.execution_url
    if not rollup_boost_url:
        raise ValueError("specify --rollup-boost-url, or rollup-boost's URL as --execution-url")
    rewindable = settings.rewindable or is_dev_genesis_file(settings.genesis_path)
    return msgspec.structs.replace(settings, rollup_boost_url=rollup_boost_url, rewindable=rewindable)


def _start_block(settings: Settings) -> tuple[int, bytes]:
    """Return the number and the hash of the block after which the Raft log starts."""
    path = settings.genesis_path
    if not settings.start_block:
        return read_genesis_number(path), read_genesis_hash(settings.genesis_hash, path)
    number_text, _, hash_text = settings.start_block.partition(":")
    number = parse_block_number(number_text)
    block_hash = parse_hex(hash_text, [HASH_BYTES])
    if number is None or block_hash is None:
        raise ValueError(f"--start-block must be NUMBER:HASH, not {settings.start_block!r}")
    return number, block_hash


def build_raft_settings(settings: Settings, platform: Platform = REAL_PLATFORM) -> RaftSettings:
    """Return the settings of a conductor's Raft node."""
    start_number, start_hash = _start_block(settings)
    return RaftSettings(
        node_id=settings.name,
        peers=settings.raft_peers,
        joining_peers=settings.raft_joining_peers,
        data_dir=Path(settings.data_dir) / RAFT_DIRECTORY,
        password=follow_secret(Path(settings.raft_password_path), read_password),
        genesis_number=start_number,
        genesis_hash=start_hash,
        chain=platform.chain,
        restored_head=read_restored_head(settings.genesis_path),
        listen=f"{settings.raft_host or settings.host}:{settings.raft_port}",
        wall_time=platform.wall_time,
        schedule_time=platform.schedule_time,
        round_trip_ms=settings.round_trip_ms,
    )
