"""Execute the op-node core's actions as calls to the engine, the conductor and peers, and report results as events."""

import asyncio
import contextlib
import itertools
import time
from typing import Any

from prometheus_client import CollectorRegistry, Counter, Gauge

from flashblocks.actors.component import fault_points
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.payload_backfill import PayloadBackfill
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.op_node.gossip import Gossip
from flashblocks.actors.op_node.trace import OpNodeTrace
from flashblocks.op_node import actions, events
from flashblocks.op_node.core import OpNodeCore
from flashblocks.op_node.driver import NoOpenBlock, ResumePoint
from flashblocks.op_node.engine_sync import EngineSyncPhase
from flashblocks.op_node.references import L2BlockRef, block_ref_from_json, block_ref_from_payload
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.hexadecimal import WireError, quantity, to_bytes, to_int
from flashblocks.wire.seal_request import SealRequest

CONDUCTOR_QUERY_S_MAX = 0.5
SEAL_WAIT_S_MAX = 0.25
NOT_FOUND_CODE = -32601
STEP_LABELS: dict[type[actions.SequencerStep], str] = {
    actions.QueryOpenBlockAction: "AskOpenBlock",
    actions.StartBuildAction: "StartBuild",
    actions.SealBlockAction: "SealBlock",
    actions.CommitPayloadAction: "Commit",
    actions.InsertPayloadAction: "Insert",
}
"""Values of the `step` label of `op_node_sequencer_steps`. Dashboards depend on them."""
PAYLOAD_REQUESTS = (actions.LookUpBlockHashAction, actions.ImportPayloadAction, actions.SyncEngineAction)
Headers = dict[str, str] | None


class OpNodeDriver:
    """Runs one op-node core. `conductor` is None if no conductor controls leadership and commits."""

    def __init__(
        self,
        core: OpNodeCore,
        engine: EngineClient,
        conductor: RpcClient | None,
        backfill: PayloadBackfill,
        gossip: Gossip,
        platform: Platform,
        trace: OpNodeTrace,
        registry: CollectorRegistry,
        log: Logger,
    ) -> None:
        self.core = core
        self.engine = engine
        self.log = log
        self.tasks = Tasks()
        self._conductor = conductor
        self._backfill = backfill
        self._gossip = gossip
        self._trace = trace
        self._beat_time = platform.schedule_time
        self._reach_fault_point = platform.fault_point
        self._tokens = itertools.count(1)
        self._pending_calls: dict[int, tuple[asyncio.Future[actions.RespondAction], Headers]] = {}
        self._step: asyncio.Task[Any] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._advanced = asyncio.Event()  # to another head or era
        self._steps = Counter(
            "op_node_sequencer_steps", "Sequencer steps, by step and outcome", ["step", "outcome"], registry=registry
        )
        self._imports = Counter(
            "op_node_payloads", "Payloads received for import, by result", ["as"], registry=registry
        )
        head = Gauge("op_node_unsafe_head", "Block number of the unsafe head", registry=registry)
        head.set_function(lambda: -1 if core.head is None else core.head.number)

    async def close(self) -> None:
        """Cancel the timer and all requests in flight."""
        if self._timer is not None:
            self._timer.cancel()
        await self.tasks.close()

    # Requests from RPC callers. A response with a non-empty `error` is a rejection.

    async def start_sequencer(self, block_hash: bytes) -> actions.RespondAction:
        """Handle admin_startSequencer."""
        response = await self._dispatch_and_wait(events.StartRequestedEvent(next(self._tokens), block_hash))
        if not response.error:
            self.log.info("sequencer starts", hash=block_hash)
        return response

    async def stop_sequencer(self) -> actions.RespondAction:
        """Handle admin_stopSequencer. Return once the step in flight has finished or been abandoned."""
        response = await self._dispatch_and_wait(events.StopRequestedEvent(next(self._tokens)))
        if not response.error:
            self.log.info("sequencer stopped", block=None if self.core.head is None else self.core.head.number)
        return response

    async def import_payload(self, envelope: Envelope, ancestors: tuple[Envelope, ...] = ()) -> actions.RespondAction:
        """Import a committed payload. The engine has already executed its `ancestors` as flashblocks."""
        started = time.perf_counter()
        response = await self._dispatch_and_wait(events.PayloadReceivedEvent(envelope, next(self._tokens), ancestors))
        outcome = "failed" if response.disposition is None else response.disposition.value
        self._imports.labels(outcome).inc()
        self._trace.on_imported(envelope, time.perf_counter() - started, outcome, response.error or None)
        return response

    async def rewind(self, number: int, block_hash: bytes) -> actions.RespondAction:
        """Rewind the engine's head to this block, and return once it is there."""
        response = await self._dispatch_and_wait(events.RewindEvent(next(self._tokens), number, block_hash))
        self.log.warning("chain rewound", block=number, hash=block_hash, refusal=response.error or None)
        return response

    async def force_deposits(
        self, transactions: tuple[bytes, ...], request: SealRequest | None
    ) -> actions.RespondAction:
        """Queue these deposits for the next block, and follow the request."""
        return await self._dispatch_and_wait(events.DepositsForcedEvent(next(self._tokens), transactions, request))

    async def request_seal(self, request: SealRequest) -> L2BlockRef | None:
        """Pass on a development chain's request. Return the head if this op-node soon seals the requested block."""
        self.dispatch(events.SealRequestedEvent(request))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SEAL_WAIT_S_MAX):
                while self.core.driver.active and (head := self.core.head) is not None:
                    if head.number >= request.number and self.core.driver.era == request.era:
                        return head
                    self._advanced.clear()
                    await self._advanced.wait()
        return None

    async def _dispatch_and_wait(
        self,
        event: events.StartRequestedEvent
        | events.StopRequestedEvent
        | events.PayloadReceivedEvent
        | events.RewindEvent
        | events.DepositsForcedEvent,
    ) -> actions.RespondAction:
        future: asyncio.Future[actions.RespondAction] = asyncio.get_running_loop().create_future()
        self._pending_calls[event.token] = future, self._trace.propagation_headers()
        self.dispatch(event)
        return await future

    # Event dispatch

    def dispatch(self, event: events.Event) -> None:
        """Pass an event to the core and execute the resulting actions."""
        try:
            for action in self.core.step(event, self._beat_time()):
                self._execute_action(action)
        except Exception as bug:
            self.tasks.fail(bug)  # crash the actor: the caller may only log the error, and the core may be inconsistent
            raise

    def _execute_action(self, action: actions.Action) -> None:
        match action:
            case actions.RespondAction(token):
                future, _ = self._pending_calls.pop(token)
                if not future.done():  # the caller may have been cancelled
                    future.set_result(action)
            case actions.ScheduleTickAction(at_s):
                if self._timer is not None:
                    self._timer.cancel()
                delay_s = max(0.0, at_s - self._beat_time())
                self._timer = asyncio.get_running_loop().call_later(delay_s, self.dispatch, events.TickEvent())
            case actions.CancelStepAction():
                if self._step is not None:
                    self._step.cancel()
            case actions.LogUncommittedAction(number, reason):
                self.log.error("payload inserted without a commit", block=number, error=reason)
            case (
                actions.QueryOpenBlockAction()
                | actions.StartBuildAction()
                | actions.SealBlockAction()
                | actions.CommitPayloadAction()
                | actions.InsertPayloadAction()
            ):
                self._step = self.tasks.spawn(self._run_step(action), type(action).__name__)
            case _:
                self.tasks.spawn(self._run_request(action), type(action).__name__)

    async def _run_step(self, step: actions.SequencerStep) -> None:
        started = time.perf_counter()
        headers = self._trace.on_step_started(step)
        event = await self._try_request(step, headers)
        error = event.error if isinstance(event, events.RequestFailedEvent) else None
        self._steps.labels(STEP_LABELS[type(step)], "done" if error is None else "failed").inc()
        self._trace.on_step_finished(step, time.perf_counter() - started, error)
        self.dispatch(event)
        if isinstance(step, actions.InsertPayloadAction | actions.QueryOpenBlockAction):
            self._advanced.set()

    async def _run_request(self, request: actions.Request) -> None:
        token = request.received.token if isinstance(request, PAYLOAD_REQUESTS) else 0
        self.dispatch(await self._try_request(request, self._pending_calls[token][1] if token else None))

    async def _try_request(
        self, request: actions.Request, headers: Headers
    ) -> events.RequestSucceededEvent | events.RequestFailedEvent:
        try:
            return events.RequestSucceededEvent(request, await self._perform_request(request, headers))
        except (EngineRejected, EngineNoResponse, RpcRejected, RpcNoResponse, WireError) as error:
            is_poll = isinstance(request, actions.RefreshHeadAction | actions.PollHeadAction)
            log_method = self.log.debug if is_poll else self.log.warning
            log_method("request failed", request=type(request).__name__, error=str(error), **(headers or {}))
            unknown = isinstance(error, EngineNoResponse | RpcNoResponse)
            syncing = isinstance(error, EngineRejected) and error.syncing
            return events.RequestFailedEvent(request, str(error), rejected=not unknown, syncing=syncing)

    async def _perform_request(self, request: actions.Request, headers: Headers) -> Any:
        match request:
            case actions.CheckLeaderAction():
                return self._conductor is None or await self._conductor.call("conductor_leader") is True
            case actions.QueryOpenBlockAction():
                return await self._query_open_block()
            case actions.StartBuildAction(_, head, attributes):
                return await self.engine.start_build(self.core.forkchoice(head), attributes, headers)
            case actions.SealBlockAction(_, payload_id, version):
                return await self.engine.get_payload(payload_id, headers, version=version)
            case actions.CommitPayloadAction(_, envelope):
                if self._conductor is not None:
                    self._reach_fault_point(fault_points.BEFORE_SEAL)
                    await self._conductor.call("conductor_commitUnsafePayload", envelope.to_json(), headers=headers)
                self._gossip_in_background(envelope)
            case actions.InsertPayloadAction(_, envelope):
                self._reach_fault_point(fault_points.BEFORE_INSERT)
                if envelope.is_sealed:  # there was no commit step
                    self._gossip_in_background(envelope)
                head = await self._insert(envelope, headers)
                log_method = self.log.debug if envelope.is_muted else self.log.info
                log_method("block inserted", block=head.number, hash=head.hash, **(headers or {}))
                return head
            case actions.ImportPayloadAction(received):
                return await self._insert(received.envelope, headers)
            case actions.SyncEngineAction(received):
                return await self._sync_engine(received.envelope, headers)
            case actions.ReadRewindTargetAction(number):
                return await self._read_block_ref(quantity(number))
            case actions.RewindAction(head):
                await self.engine.set_head(self.core.forkchoice(head))
                return head
            case actions.PollHeadAction():
                return await self._read_latest()
            case actions.RefreshHeadAction():
                return await self._read_heads()
            case actions.LookUpBlockHashAction(received):
                block = await self.engine.block(quantity(received.envelope.payload.block_number))
                return None if block is None else to_bytes(block.get("hash"), 32, "hash")
            case actions.FetchPayloadAction(number):
                missing = await self._backfill.fetch(number)
                if missing is None:
                    raise RpcNoResponse(f"no peer has block {number}")
                return missing

    def _gossip_in_background(self, envelope: Envelope) -> None:
        if self._gossip.has_peers:
            self.tasks.spawn(self._gossip.send(envelope), "gossip")

    async def _query_open_block(self) -> ResumePoint | NoOpenBlock | None:
        if self._conductor is None:
            return None
        try:
            obj = await self._conductor.call("flashblocks_openBlock", timeout_s=CONDUCTOR_QUERY_S_MAX)
        except RpcRejected as error:
            if error.code == NOT_FOUND_CODE:
                return None  # a third-party conductor has no notion of open blocks
            raise
        if obj is None:
            return None
        if "number" not in obj:
            return NoOpenBlock(to_int(obj["era"], "era", 5))
        return ResumePoint(
            number=to_int(obj["number"], "number"),
            payload_id=to_bytes(obj["payloadId"], 8, "payloadId"),
            parent_hash=to_bytes(obj["parentHash"], 32, "parentHash"),
            attributes=PayloadAttributes.from_json(obj["attributes"]),
            last_index=to_int(obj["lastIndex"], "lastIndex"),
        )

    async def _insert(self, envelope: Envelope, headers: Headers) -> L2BlockRef:
        try:
            head = block_ref_from_payload(envelope.payload)
        except WireError as error:
            raise EngineRejected(f"payload: {error}") from error
        if not envelope.is_sealed:
            await self.engine.new_payload(envelope, headers)
        await self.engine.set_head(self.core.forkchoice(head), headers)
        return head

    async def _sync_engine(self, envelope: Envelope, headers: Headers) -> L2BlockRef | str:
        head = block_ref_from_payload(envelope.payload)
        if self.core.engine_sync.phase is EngineSyncPhase.IDLE:
            self.log.info("far behind the chain; starting execution-layer sync", target=head.number)
        if await self.engine.sync_to(envelope, self.core.forkchoice(head), headers):
            self.log.info("finished execution-layer sync", block=head.number, hash=head.hash)
            return head
        return await self.engine.sync_progress()

    async def _read_latest(self) -> L2BlockRef:
        head = await self._read_block_ref("latest")
        if head is None:
            raise EngineRejected("the engine has no latest block")
        return head

    async def _read_heads(self) -> tuple[L2BlockRef, L2BlockRef | None, L2BlockRef | None]:
        head = await self._read_latest()
        if self.core.head is None or head.hash != self.core.head.hash:
            self.log.info("read head from engine", block=head.number, hash=head.hash)
        return head, await self._read_label("safe"), await self._read_label("finalized")

    async def _read_label(self, tag: str) -> L2BlockRef | None:
        try:
            return await self._read_block_ref(tag)
        except EngineRejected, WireError:
            return None  # the client has no block with this label yet

    async def _read_block_ref(self, tag: str) -> L2BlockRef | None:
        block = await self.engine.block(tag)
        return None if block is None else block_ref_from_json(block, self.core.config.genesis)
