"""The two execution clients behind rollup-boost: what the core has them do, and how their answers come back as facts.

Our own clients execute flashblocks one by one (``/flashblocks/v1/apply``).  A foreign one does not know that path; it
judges by ``engine_newPayload`` of the block so far, which is what the Flashblocks specification asks for.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import msgpack

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.rollup_boost.core import RollupBoostCore
from flashblocks.rollup_boost.events import (
    ApplyFlashblockAction,
    ApplyResultEvent,
    ApplyStatus,
    EngineTarget,
    Event,
    FallbackBuildResultEvent,
    HeadPolledEvent,
)
from flashblocks.tracing import names
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.upstream_metrics import UpstreamMetrics
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import ACCEPTED, INVALID, SYNCING, VALID, Envelope, PayloadStatus
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.frames import (
    APPLY_PATH,
    FALLBACK_BUILD_PATH,
    FRAME_SIZE_BYTES_MAX,
    PAYLOAD_PATH,
    CommittedFrame,
    FlashblockFrame,
    decode_frame,
    encode_frame,
)
from flashblocks.wire.hexadecimal import WireError, data, to_int

UNSUPPORTED_PATH_STATUSES = (404, 405)
HTTP_IN_PROGRESS = 202
FRAME_OVERHEAD_BYTES_MAX = 4_096  # of a frame, beside the body
NO_RESPONSE_ERROR_CODE = 13


class ApplyResult(NamedTuple):
    """What a client said to a flashblock."""

    status: ApplyStatus
    expected_index: int = 0
    error: str = ""
    execution_result: bytes = b""


class UpstreamClient:
    """One execution client as rollup-boost uses it."""

    def __init__(self, target: EngineTarget, rpc: RpcClient) -> None:
        self.target, self.rpc = target, rpc
        self.is_external = False

    async def close(self) -> None:
        """Close the connections."""
        await self.rpc.close()

    async def apply(
        self, frame: FlashblockFrame, prefix: Callable[[], Envelope | None], execution_result: bytes = b""
    ) -> ApplyResult:
        """Have a flashblock executed; ``prefix`` gives the block up to it, for a client that only knows blocks.

        ``found`` is what the other client has found in it.
        """
        if not self.is_external:
            fits = len(frame.body) + len(execution_result) < FRAME_SIZE_BYTES_MAX - FRAME_OVERHEAD_BYTES_MAX
            request = encode_frame(CommittedFrame(frame, execution_result) if execution_result and fits else frame)
            try:
                return _decode_apply_result(await self.rpc.post_binary(APPLY_PATH, request))
            except RpcNoResponse as error:
                return ApplyResult(ApplyStatus.UNREACHABLE, error=str(error))
            except RpcRejected as error:
                if error.code not in UNSUPPORTED_PATH_STATUSES:
                    return ApplyResult(ApplyStatus.UNREACHABLE, error=str(error))
                self.is_external = True
        if self.target is EngineTarget.BUILDER:
            return ApplyResult(
                ApplyStatus.VALID
            )  # a foreign builder follows whole blocks only; there is nothing to tell it
        envelope = prefix()
        if envelope is None:
            return ApplyResult(ApplyStatus.UNREACHABLE, error="the flashblock was replaced meanwhile")
        return await self.validate_block(envelope)

    async def fetch_flashblocks(self, payload_id: bytes) -> tuple[tuple[FlashblockFrame, Flashblock], ...]:
        """The client's own payload as flashblocks; empty where it does not know how, or its answer is no such thing."""
        if self.is_external:
            return ()
        try:
            raw = await self.rpc.post_binary(PAYLOAD_PATH, payload_id)
            frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
            flashblocks = tuple(
                (frame, decode_body(frame.body)) for frame in frames if isinstance(frame, FlashblockFrame)
            )
        except (RpcRejected, RpcNoResponse, WireError, ValueError, TypeError):
            return ()
        fits = all(
            (frame.payload_id, frame.index) == (payload_id, index) for index, (frame, _) in enumerate(flashblocks)
        )
        return flashblocks if fits else ()

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> tuple[FlashblockFrame, Flashblock]:
        """Have the client make this flashblock; raises RpcRefused, RpcUnknown, and WireError for what is none."""
        if self.is_external:
            raise RpcRejected(UNSUPPORTED_PATH_STATUSES[0], "it makes no flashblocks")
        frame = decode_frame(await self.rpc.post_binary(FALLBACK_BUILD_PATH, msgpack.packb((payload_id, index))))
        if not isinstance(frame, FlashblockFrame) or (frame.payload_id, frame.index) != (payload_id, index):
            raise WireError("another flashblock than was asked for")
        return frame, decode_body(frame.body)

    async def validate_block(self, envelope: Envelope) -> ApplyResult:
        """Judge a whole block by engine_newPayload."""
        try:
            status = PayloadStatus.from_json(await self.new_payload(envelope))
        except (RpcNoResponse, WireError) as error:
            return ApplyResult(ApplyStatus.UNREACHABLE, error=str(error))
        except RpcRejected as error:
            return ApplyResult(ApplyStatus.INVALID, error=str(error))
        if status.status == VALID:
            return ApplyResult(ApplyStatus.VALID)
        if status.status in (SYNCING, ACCEPTED):
            return ApplyResult(ApplyStatus.UNKNOWN_PARENT, error=status.status)
        return ApplyResult(ApplyStatus.INVALID, error=status.validation_error or INVALID)

    async def new_payload(self, envelope: Envelope) -> Any:
        """engine_newPayload in the version of the block's fork: V4 has a withdrawals root (Isthmus)."""
        payload, root = envelope.payload.to_json(), data(envelope.parent_beacon_block_root)
        if envelope.payload.withdrawals_root is None:
            return await self.rpc.call("engine_newPayloadV3", payload, [], root)
        return await self.rpc.call("engine_newPayloadV4", payload, [], root, [])


def _decode_apply_result(raw: bytes) -> ApplyResult:
    try:
        response = msgpack.unpackb(raw)
        expected_index, error = response.get("expected_index") or 0, response.get("error") or ""
        return ApplyResult(
            ApplyStatus(response["status"]), int(expected_index), str(error), bytes(response.get("found") or b"")
        )
    except Exception as error:  # whatever msgpack found, the peer's bytes are at fault
        return ApplyResult(ApplyStatus.UNREACHABLE, error=f"unreadable answer: {error!r}")


class ClientCalls:
    """Calls to the clients; each tells the core what came of it."""

    def __init__(
        self,
        clients: Mapping[EngineTarget, UpstreamClient],
        core: RollupBoostCore,
        dispatch: Callable[[Event], object],
        stages: StageRecorder,
        metrics: UpstreamMetrics,
        log: Any,
    ) -> None:
        self._clients, self._core, self._dispatch = clients, core, dispatch
        self._stages, self._metrics, self._log = stages, metrics, log

    async def apply(self, apply: ApplyFlashblockAction) -> None:
        """Have a flashblock executed."""
        frame, client = apply.frame, self._clients[apply.target]
        started = time.perf_counter()
        result = await client.apply(
            frame, lambda: self._assemble_prefix(apply.payload_id, frame), apply.execution_result
        )
        took_s, ended = time.perf_counter() - started, time.time()
        self._metrics.observe("flashblocks_apply_duration_seconds", took_s, target=apply.target.value)
        self._dispatch(
            ApplyResultEvent(
                apply.target,
                apply.payload_id,
                frame.index,
                frame.digest,
                result.status,
                result.expected_index,
                result.error,
                result.execution_result,
            )
        )
        if apply.target is EngineTarget.FALLBACK_EL and frame.epoch == 0:  # after the offer is on its way
            self._stages.record_frame(frame, names.VALIDATE, took_s, result.error, ended=ended)

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> None:
        """Have a flashblock made in the builder's place."""
        try:
            frame, flashblock = await self._clients[EngineTarget.FALLBACK_EL].build_fallback_flashblock(
                payload_id, index
            )
        except (RpcRejected, RpcNoResponse, WireError) as error:
            in_progress = isinstance(error, RpcRejected) and error.code == HTTP_IN_PROGRESS
            self._dispatch(FallbackBuildResultEvent(payload_id, index, error=str(error), in_progress=in_progress))
        else:
            self._dispatch(FallbackBuildResultEvent(payload_id, index, frame, flashblock))

    async def stop_builder_job(self, builder_id: bytes, version: int) -> None:
        """Tell the builder that its block is closed, in the version of engine_getPayload that the op-node asks in."""
        try:
            await self._clients[EngineTarget.BUILDER].rpc.call(f"engine_getPayloadV{version}", data(builder_id))
        except (RpcRejected, RpcNoResponse) as error:
            self._log.debug("the builder's job was not ended", error=str(error))

    async def poll_head(self, target: EngineTarget) -> None:
        """Look at a client's head."""
        try:
            block = await self._clients[target].rpc.call("eth_getBlockByNumber", "latest", False)
            number = to_int(block["number"], "number")
            event = HeadPolledEvent(target, to_int(block["timestamp"], "timestamp"), number=number)
        except (RpcRejected, RpcNoResponse, WireError, TypeError, KeyError) as error:
            event = HeadPolledEvent(target, failure=f"eth_getBlockByNumber: {error}")
        self._dispatch(event)

    def _assemble_prefix(self, payload_id: bytes, frame: FlashblockFrame) -> Envelope | None:
        """The block up to this flashblock, None where another one stands in its place meanwhile."""
        block = self._core.blocks.get(payload_id)
        entries = [] if block is None else block.entries[: frame.index + 1]
        if len(entries) <= frame.index or entries[-1].frame.digest != frame.digest:
            return None
        return assemble([entry.flashblock for entry in entries])
