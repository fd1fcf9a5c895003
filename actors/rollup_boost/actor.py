"""rollup-boost: the Engine API proxy between op-node and its two execution clients, and the gate of the stream.

Its rules are in `flashblocks.rollup_boost`; here are the sockets around them.  In: Engine API (JWT), the builder's
flashblocks, the conductor's answers.  Out: verdicts asked of the execution client, flashblocks offered for commit,
committed flashblocks applied to both clients, the promised prefix as the payload.
"""

from __future__ import annotations

import asyncio
import os
from typing import Any

from prometheus_client import CollectorRegistry

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.operator_methods import guard_operator_methods
from flashblocks.actors.links.jsonrpc.server import Probes
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.stories import story_lines
from flashblocks.actors.links.websocket.frame_server import Peer
from flashblocks.actors.rollup_boost.builder_stream import BuilderStream, LinkTimes
from flashblocks.actors.rollup_boost.clients import ClientCalls, EngineClientOfBoost
from flashblocks.actors.rollup_boost.engine import EngineProxy
from flashblocks.actors.rollup_boost.metrics import METRICS_PREFIX, MissingFlashblocks, boost_metrics
from flashblocks.actors.rollup_boost.settings import Settings, rules_of, secrets_of
from flashblocks.rollup_boost.core import RollupBoostCore
from flashblocks.rollup_boost.events import (
    Action,
    ApplyFlashblockAction,
    ApplyResultEvent,
    BlockSealedEvent,
    BuildFallbackFlashblockAction,
    ClientConnectionEvent,
    ConductorDisconnectedEvent,
    EngineTarget,
    Event,
    ExecutionModeSetEvent,
    FetchClientPayloadsAction,
    FlashblockCommittedEvent,
    FlashblockRejectedEvent,
    ForwardForkchoiceAction,
    IncrementCounterAction,
    LeadershipEvent,
    PublishFlashblockAction,
    RequestResendAction,
    ResumeBuilderAction,
    ReturnClientPayloadAction,
    ReturnEnvelopeAction,
    RewindEvent,
    ScheduleTickAction,
    SetHealthAction,
    StopBuilderJobAction,
    SubmitFlashblockAction,
    TickEvent,
)
from flashblocks.rollup_boost.health import HEALTHY, STATUS_TEXTS
from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.tracing.upstream_metrics import version_info
from flashblocks.wire.frames import (
    CommittedFrame,
    FlashblockFrame,
    Frame,
    HealthFrame,
    LeadershipFrame,
    RejectedFrame,
    RewindFrame,
    SealedFrame,
)
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

SIGN_OF_LIFE_S = {True: 0.15, False: 0.35}
"""For a leader and a follower: with the flashblocks of 200 ms that is with each one, and with each second one."""

HARMLESS = ("tail", "late", "duplicate", "superseded", "distrusted")  # what follows from something said before

OPEN_METHODS = frozenset(
    ("eth_blockNumber", "eth_chainId", "eth_getBlockByHash", "eth_getBlockByNumber", "eth_syncing")
)
"""An op-conductor whose execution client we are asks without a token, as upstream's rollup-boost lets it."""


class RollupBoost:
    """One rollup-boost; see the module's docstring."""

    def __init__(self, settings: Settings, log: Any, platform: Platform = REAL_PLATFORM) -> None:
        self.settings, self._log, self._beat_time = settings, log, platform.schedule_time
        secrets = secrets_of(settings)
        self.core = RollupBoostCore(rules_of(settings))
        self.metrics = boost_metrics()
        self._tasks = Tasks()
        l2 = platform.rpc_client(settings.l2_url, jwt_secret=secrets.l2, timeout_s=settings.l2_timeout_ms / 1000)
        builder = platform.rpc_client(
            settings.builder_url, jwt_secret=secrets.builder, timeout_s=settings.builder_timeout_ms / 1000
        )
        self.clients = {
            EngineTarget.FALLBACK_EL: EngineClientOfBoost(EngineTarget.FALLBACK_EL, l2),
            EngineTarget.BUILDER: EngineClientOfBoost(EngineTarget.BUILDER, builder),
        }
        registry = CollectorRegistry()
        registry.register(self.metrics)
        registry.register(version_info(METRICS_PREFIX))
        self.stages = platform.stages("rollup-boost", settings.name, settings.data_dir, registry)
        self.engine = EngineProxy(
            self.clients[EngineTarget.FALLBACK_EL],
            self.clients[EngineTarget.BUILDER],
            self.tell,
            self._tasks.spawn,
            self.stages.call,
            log,
            self.metrics,
            self.core.has_executed,
        )
        self.engine_server = platform.rpc_server(
            settings.host,
            settings.engine_port,
            {**self.engine.methods, "flashblocks_status": self._status_method},
            name="rollup-boost engine",
            log=log,
            jwt_secret=secrets.inbound,
            open_methods=OPEN_METHODS,
            probes=self._probes,
            fallback=self.engine.proxy,
            registry=registry,
        )
        self.calls = ClientCalls(self.clients, self.core, self.tell, self.stages, self.metrics, log)
        self.debug_server = platform.rpc_server(
            settings.debug_host or settings.host,
            settings.debug_port,
            guard_operator_methods(
                {
                    "debug_setExecutionMode": self._set_mode,
                    "debug_getExecutionMode": self._get_mode,
                    "flashblocks_story": self._story,
                    "flashblocks_status": self._status_method,  # the engine port asks for a JWT
                },
                secrets.inbound,
                settings.operator_addresses,
            ),
            name="rollup-boost debug",
            log=log,
        )
        self.metrics_server = platform.rpc_server(
            settings.metrics_host,
            settings.metrics_port,
            {"flashblocks_status": self._status_method},
            name="rollup-boost metrics",
            log=log,
            probes=self._probes,
            exposed_registry=registry,
        )
        self.stream = platform.frame_server(
            settings.ws_host or settings.host,
            settings.ws_port,
            None,
            greet=lambda query: [self._health_frame()],
            on_frame=self._from_conductor,
            on_peer=self._conductor_changed,
            tasks=self._tasks,
            secret=secrets.inbound,
        )
        self._builder_stream = BuilderStream(
            settings.builder_ws_url,
            platform.frame_client,
            self.tell,
            lambda up: self._linked(EngineTarget.BUILDER, up),
            self.metrics,
            LinkTimes(
                settings.builder_ws_initial_reconnect_ms / 1000,
                settings.builder_ws_max_reconnect_ms / 1000,
                settings.builder_ws_connect_timeout_ms / 1000,
                settings.builder_ws_ping_interval_ms / 1000,
                settings.builder_ws_pong_timeout_ms / 1000,
            ),
            self._tasks,
        )
        self._l2_lifeline = platform.lifeline(settings.l2_url, lambda up: self._linked(EngineTarget.FALLBACK_EL, up))
        self._timer: asyncio.TimerHandle | None = None
        self._missing = MissingFlashblocks(self.metrics)
        self._told, self._told_at = self.core.health, 0.0
        self.metrics.gauge("execution_mode", self.core.mode.gauge_value)

    async def start(self) -> None:
        """Bind the ports and begin to look for the peers."""
        await self.engine_server.start()
        await self.debug_server.start()
        if self.settings.metrics_port:
            await self.metrics_server.start()
        await self.stream.start()
        await self._builder_stream.start()
        self._l2_lifeline.start()

    async def run(self) -> None:
        """Look at the clients' heads now and then; ends only with our own bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_heads())
            tasks.create_task(self._tasks.wait())

    async def close(self) -> None:
        """Let go of everything."""
        if self._timer is not None:
            self._timer.cancel()
        await self._l2_lifeline.close()
        await self._builder_stream.close()
        await self.stream.close()
        await self.engine_server.close()
        await self.debug_server.close()
        await self.metrics_server.close()
        await self._tasks.close()
        for client in self.clients.values():
            await client.close()
        await asyncio.to_thread(self.stages.close)

    def status(self) -> dict[str, Any]:
        """What ``flashblocks status`` shows."""
        number, index = self.core.last_streamed
        return {
            "component": "rollup-boost",
            "name": self.settings.name,
            "group": self.settings.group,
            "pid": os.getpid(),
            "role": "leader" if self.core.leading else "follower",
            "health": self.core.health.status,
            "health_detail": self.core.health.detail,
            "epoch": self.core.epoch,
            "number": number,
            "index": index,
            "execution_mode": self.core.mode.value,
            "builder_connected": self._builder_stream.connected,
        }

    # The core's door

    def tell(self, fact: Event) -> None:
        """Give the core a fact and carry out what it decides."""
        try:
            for decision in self.core.step(fact, self._beat_time()):
                self._carry_out(decision)
            if isinstance(fact, ApplyResultEvent):
                self.engine.applied()
        except Exception as bug:
            self._tasks.fail(bug)  # whoever called may only log it, and the core may be half-way
            raise

    def check(self) -> None:
        """Assert what must hold between any two events."""
        self.core.check()

    def _carry_out(self, decision: Action) -> None:
        match decision:
            case ApplyFlashblockAction():
                self._tasks.spawn(self.calls.apply(decision))
            case BuildFallbackFlashblockAction(payload_id, index):
                self._tasks.spawn(self.calls.stand_in(payload_id, index))
            case SubmitFlashblockAction(frame):
                self._to_conductor(frame)
            case PublishFlashblockAction(frame):
                self._to_public(frame)
            case (
                ForwardForkchoiceAction()
                | ReturnEnvelopeAction()
                | ReturnClientPayloadAction()
                | FetchClientPayloadsAction()
            ):
                if isinstance(decision, ReturnEnvelopeAction):
                    self._missing.note(decision.flashblocks)
                self.engine.carry_out(decision)
            case StopBuilderJobAction(builder_id):
                self._tasks.spawn(self.calls.end_builder_job(builder_id, self.engine.payload_version))
            case ResumeBuilderAction(payload_id):
                self.engine.resume_builder(payload_id)
            case RequestResendAction():
                self._tasks.spawn(self._builder_stream.ask_again())
            case SetHealthAction(health):
                if health != self._told:
                    self._log.info("health", status=health.status, detail=health.detail, silent=health.stream_idle)
                self._told = health
                self._tell_health()
            case IncrementCounterAction(metric, reason, detail, amount):
                self._count(metric, reason, detail, amount)
            case ScheduleTickAction(at_s):
                self._wake_at(at_s)

    def _count(self, metric: str, reason: str, detail: str, amount: int) -> None:
        self.metrics.count(f"flashblocks_service_{metric}", amount)
        if reason:
            self.metrics.count("flashblocks_not_streamed", amount, reason=reason)
            say = self._log.debug if reason in HARMLESS else self._log.warning
            say("flashblock not streamed", metric=metric, reason=reason, detail=detail)

    def _wake_at(self, at_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = max(0.0, at_s - self._beat_time())
        self._timer = asyncio.get_running_loop().call_later(delay_s, self.tell, TickEvent())

    # The execution clients

    async def _watch_heads(self) -> None:
        while True:
            await asyncio.sleep(self.settings.health_check_interval_s)
            await asyncio.gather(*(self.calls.look_at(target) for target in EngineTarget))
            self._builder_stream.notice_malformed()

    def _linked(self, target: EngineTarget, up: bool) -> None:
        self._log.info("link", peer=target.value, up=up)
        self.tell(ClientConnectionEvent(target, up))

    # The conductor and the public

    def _from_conductor(self, peer: Peer, frame: Frame) -> None:
        match frame:
            case CommittedFrame(committed):
                self.tell(FlashblockCommittedEvent(committed))
            case RejectedFrame():
                self.tell(FlashblockRejectedEvent(frame.payload_id, frame.index, frame.reason))
            case SealedFrame():
                self.tell(BlockSealedEvent(frame.number))
            case RewindFrame():
                self.tell(RewindEvent(frame.epoch, frame.number, frame.era))
            case LeadershipFrame():
                self.tell(LeadershipEvent(frame.epoch, frame.leading))
            case _:
                self._log.warning("unexpected frame", peer=peer.remote, kind=type(frame).__name__)
        self._show_life()

    def _show_life(self) -> None:
        """While all is well, save the conductor its question: it counts the bad answers."""
        health = self.core.health
        well = health.status == HEALTHY and not health.stream_idle
        if well and self._beat_time() - self._told_at >= SIGN_OF_LIFE_S[self.core.leading]:
            self._tell_health()

    def _tell_health(self) -> None:
        self._told_at = self._beat_time()
        self._to_conductor(self._health_frame())

    def _conductor_changed(self, peer: Peer, joined: bool) -> None:
        if not peer.frames:
            return
        self._log.info("link", peer="conductor", up=joined)
        if not joined and not any(other.frames for other in self.stream.peers):
            self.tell(ConductorDisconnectedEvent())

    def _to_conductor(self, frame: Frame) -> None:
        for peer in self.stream.peers:
            if peer.frames:
                self.stream.send(peer, frame)

    def _to_public(self, frame: FlashblockFrame) -> None:
        self.metrics.count("flashblocks_service_flashblocks_counter")
        self.metrics.gauge("flashblocks_service_flashblocks_gauge", frame.index + 1)
        for peer in self.stream.peers:
            if not peer.frames:
                self.stream.send(peer, frame)

    def _health_frame(self) -> HealthFrame:
        health = self.core.health
        return HealthFrame(health.status, health.detail, health.stream_idle)

    def _probes(self) -> Probes:
        status = self.core.health.status
        return Probes(health=(status, STATUS_TEXTS[status]))

    # Methods

    async def _status_method(self) -> dict[str, Any]:
        return self.status()

    async def _story(self) -> list[str]:
        return await story_lines(self.core.story)

    async def _get_mode(self) -> dict[str, str]:
        return {"execution_mode": self.core.mode.value}

    async def _set_mode(self, wanted: Any) -> dict[str, str]:
        """Take the code's object form and the documentation's bare string."""
        text = wanted.get("execution_mode") if isinstance(wanted, dict) else wanted
        try:
            mode = ExecutionMode.parse(str(text))
        except ValueError:
            raise RpcError(INVALID_PARAMS, f"unknown execution mode {text!r}: enabled, dry_run or disabled") from None
        self._log.info("execution mode", mode=mode.value)
        self.metrics.gauge("execution_mode", mode.gauge_value)
        self.tell(ExecutionModeSetEvent(mode))
        return {"execution_mode": mode.value}
