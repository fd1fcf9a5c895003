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
from flashblocks.tracing.stages import Stages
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

NO_SUCH_PATH = (404, 405)
AT_WORK = 202
FIELDS_BYTES_MAX = 4_096  # of a frame, beside the body
ERROR_CODE_WITHOUT_ANSWER = 13


class Verdict(NamedTuple):
    """What a client said to a flashblock."""

    status: ApplyStatus
    expected_index: int = 0
    error: str = ""
    found: bytes = b""


class EngineClientOfBoost:
    """One execution client as rollup-boost uses it."""

    def __init__(self, target: EngineTarget, rpc: RpcClient) -> None:
        self.target, self.rpc = target, rpc
        self.foreign = False

    async def close(self) -> None:
        """Close the connections."""
        await self.rpc.close()

    async def apply(self, frame: FlashblockFrame, prefix: Callable[[], Envelope | None], found: bytes = b"") -> Verdict:
        """Have a flashblock executed; ``prefix`` gives the block up to it, for a client that only knows blocks.

        ``found`` is what the other client has found in it.
        """
        if not self.foreign:
            has_room = len(frame.body) + len(found) < FRAME_SIZE_BYTES_MAX - FIELDS_BYTES_MAX
            told = encode_frame(CommittedFrame(frame, found) if found and has_room else frame)
            try:
                return _read_verdict(await self.rpc.post_binary(APPLY_PATH, told))
            except RpcNoResponse as error:
                return Verdict(ApplyStatus.UNREACHABLE, error=str(error))
            except RpcRejected as error:
                if error.code not in NO_SUCH_PATH:
                    return Verdict(ApplyStatus.UNREACHABLE, error=str(error))
                self.foreign = True
        if self.target is EngineTarget.BUILDER:
            return Verdict(
                ApplyStatus.VALID
            )  # a foreign builder follows whole blocks only; there is nothing to tell it
        envelope = prefix()
        if envelope is None:
            return Verdict(ApplyStatus.UNREACHABLE, error="the flashblock was replaced meanwhile")
        return await self.judge_block(envelope)

    async def flashblocks_of(self, payload_id: bytes) -> tuple[tuple[FlashblockFrame, Flashblock], ...]:
        """The client's own payload as flashblocks; empty where it does not know how, or its answer is no such thing."""
        if self.foreign:
            return ()
        try:
            raw = await self.rpc.post_binary(PAYLOAD_PATH, payload_id)
            frames = [decode_frame(frame) for frame in msgpack.unpackb(raw)]
            made = tuple((frame, decode_body(frame.body)) for frame in frames if isinstance(frame, FlashblockFrame))
        except (RpcRejected, RpcNoResponse, WireError, ValueError, TypeError):
            return ()
        fits = all((frame.payload_id, frame.index) == (payload_id, index) for index, (frame, _) in enumerate(made))
        return made if fits else ()

    async def stand_in(self, payload_id: bytes, index: int) -> tuple[FlashblockFrame, Flashblock]:
        """Have the client make this flashblock; raises RpcRefused, RpcUnknown, and WireError for what is none."""
        if self.foreign:
            raise RpcRejected(NO_SUCH_PATH[0], "it makes no flashblocks")
        frame = decode_frame(await self.rpc.post_binary(FALLBACK_BUILD_PATH, msgpack.packb((payload_id, index))))
        if not isinstance(frame, FlashblockFrame) or (frame.payload_id, frame.index) != (payload_id, index):
            raise WireError("another flashblock than was asked for")
        return frame, decode_body(frame.body)

    async def judge_block(self, envelope: Envelope) -> Verdict:
        """Judge a whole block by engine_newPayload."""
        try:
            status = PayloadStatus.from_json(await self.new_payload(envelope))
        except (RpcNoResponse, WireError) as error:
            return Verdict(ApplyStatus.UNREACHABLE, error=str(error))
        except RpcRejected as error:
            return Verdict(ApplyStatus.INVALID, error=str(error))
        if status.status == VALID:
            return Verdict(ApplyStatus.VALID)
        if status.status in (SYNCING, ACCEPTED):
            return Verdict(ApplyStatus.UNKNOWN_PARENT, error=status.status)
        return Verdict(ApplyStatus.INVALID, error=status.validation_error or INVALID)

    async def new_payload(self, envelope: Envelope) -> Any:
        """engine_newPayload in the version of the block's fork: V4 has a withdrawals root (Isthmus)."""
        payload, root = envelope.payload.to_json(), data(envelope.parent_beacon_block_root)
        if envelope.payload.withdrawals_root is None:
            return await self.rpc.call("engine_newPayloadV3", payload, [], root)
        return await self.rpc.call("engine_newPayloadV4", payload, [], root, [])


def _read_verdict(raw: bytes) -> Verdict:
    try:
        answer = msgpack.unpackb(raw)
        expected_index, error = answer.get("expected_index") or 0, answer.get("error") or ""
        return Verdict(
            ApplyStatus(answer["status"]), int(expected_index), str(error), bytes(answer.get("found") or b"")
        )
    except Exception as error:  # whatever msgpack found, the peer's bytes are at fault
        return Verdict(ApplyStatus.UNREACHABLE, error=f"unreadable answer: {error!r}")


class ClientCalls:
    """Calls to the clients; each tells the core what came of it."""

    def __init__(
        self,
        clients: Mapping[EngineTarget, EngineClientOfBoost],
        core: RollupBoostCore,
        tell: Callable[[Event], object],
        stages: Stages,
        metrics: UpstreamMetrics,
        log: Any,
    ) -> None:
        self._clients, self._core, self._tell = clients, core, tell
        self._stages, self._metrics, self._log = stages, metrics, log

    async def apply(self, apply: ApplyFlashblockAction) -> None:
        """Have a flashblock executed."""
        frame, client = apply.frame, self._clients[apply.target]
        began = time.perf_counter()
        verdict = await client.apply(frame, lambda: self._prefix(apply.payload_id, frame), apply.execution_result)
        took_s, ended = time.perf_counter() - began, time.time()
        self._metrics.observe("flashblocks_apply_duration_seconds", took_s, target=apply.target.value)
        self._tell(
            ApplyResultEvent(
                apply.target,
                apply.payload_id,
                frame.index,
                frame.digest,
                verdict.status,
                verdict.expected_index,
                verdict.error,
                verdict.found,
            )
        )
        if apply.target is EngineTarget.FALLBACK_EL and frame.epoch == 0:  # after the offer is on its way
            self._stages.frame(frame, names.JUDGE, took_s, verdict.error, ended=ended)

    async def stand_in(self, payload_id: bytes, index: int) -> None:
        """Have a flashblock made in the builder's place."""
        try:
            frame, flashblock = await self._clients[EngineTarget.FALLBACK_EL].stand_in(payload_id, index)
        except (RpcRejected, RpcNoResponse, WireError) as error:
            working = isinstance(error, RpcRejected) and error.code == AT_WORK
            self._tell(FallbackBuildResultEvent(payload_id, index, error=str(error), in_progress=working))
        else:
            self._tell(FallbackBuildResultEvent(payload_id, index, frame, flashblock))

    async def end_builder_job(self, builder_id: bytes, version: int) -> None:
        """Tell the builder that its block is closed, in the version of engine_getPayload that the op-node asks in."""
        try:
            await self._clients[EngineTarget.BUILDER].rpc.call(f"engine_getPayloadV{version}", data(builder_id))
        except (RpcRejected, RpcNoResponse) as error:
            self._log.debug("the builder's job was not ended", error=str(error))

    async def look_at(self, target: EngineTarget) -> None:
        """Look at a client's head."""
        try:
            block = await self._clients[target].rpc.call("eth_getBlockByNumber", "latest", False)
            number = to_int(block["number"], "number")
            seen = HeadPolledEvent(target, to_int(block["timestamp"], "timestamp"), number=number)
        except (RpcRejected, RpcNoResponse, WireError, TypeError, KeyError) as error:
            seen = HeadPolledEvent(target, failure=f"eth_getBlockByNumber: {error}")
        self._tell(seen)

    def _prefix(self, payload_id: bytes, frame: FlashblockFrame) -> Envelope | None:
        """The block up to this flashblock, None where another one stands in its place meanwhile."""
        block = self._core.blocks.get(payload_id)
        pieces = [] if block is None else block.entries[: frame.index + 1]
        if len(pieces) <= frame.index or pieces[-1].frame.digest != frame.digest:
            return None
        return assemble([piece.flashblock for piece in pieces])
