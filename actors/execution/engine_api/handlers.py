"""The Engine API of an execution client, plus its flashblock endpoints.

Method names, status values and error codes follow the specifications (execution-apis engine/; OP specs
protocol/exec-engine). `POST /flashblocks/v1/apply` and `POST /flashblocks/v1/payload` are extensions: the first
validates a flashblock frame and returns the result, the second returns a payload as flashblocks.
"""

import time
from typing import Any, NoReturn

import msgpack
from opentelemetry.trace import SpanKind

from flashblocks.actors.execution.engine_api.long_poll import LongPollTasks
from flashblocks.actors.execution.engine_api.payload_source import (
    PayloadSource,
    StreamablePayloadSource,
    UnexpectedIndex,
    UnknownPayload,
)
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.sync.backfill import ChainBackfill
from flashblocks.actors.execution.sync.sync_status import SyncStatus
from flashblocks.actors.links.http.fast_path import PostResponse
from flashblocks.actors.links.jsonrpc.server import Method, Post
from flashblocks.execution.block.base_time import ExpectedBlockTime
from flashblocks.execution.block.payloads import block_from_envelope
from flashblocks.execution.chain.chain import ImportResult, UnknownBlock
from flashblocks.execution.chain.execution_result import EMPTY_RESULT, ExecutionResult
from flashblocks.execution.chain.flashblock_executor import ValidationResult
from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import ExecutionError, InvalidBlock
from flashblocks.execution.primitives.header import ZERO_HASH, Header
from flashblocks.tracing import names
from flashblocks.tracing.span_record import Attribute
from flashblocks.wire import frames
from flashblocks.wire.engine import (
    INVALID,
    INVALID_FORKCHOICE_STATE,
    INVALID_PAYLOAD_ATTRIBUTES,
    SYNCING,
    UNKNOWN_PAYLOAD,
    UNSUPPORTED_FORK,
    VALID,
    Envelope,
    ExecutionPayload,
    ForkchoiceState,
    PayloadAttributes,
    PayloadStatus,
)
from flashblocks.wire.flashblock import Flashblock, decode_body, encode_body
from flashblocks.wire.hexadecimal import WireError, data, to_bytes
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError
from flashblocks.wire.payload_id import payload_era, payload_id

CAPABILITIES = (
    "engine_forkchoiceUpdatedV3",
    "engine_getPayloadV3",
    "engine_getPayloadV4",
    "engine_getPayloadV5",
    "engine_newPayloadV3",
    "engine_newPayloadV4",
)

OBSOLETE_METHODS = tuple(
    f"engine_{name}V{version}" for name in ("forkchoiceUpdated", "getPayload", "newPayload") for version in (1, 2)
)
WORKING = "WORKING"


class EngineApi:
    """The handlers of the JWT-authenticated engine port."""

    def __init__(self, live: LiveChain, source: PayloadSource, backfill: ChainBackfill) -> None:
        self._live = live
        self._source = source
        self._backfill = backfill
        self.sync = SyncStatus(
            lambda: live.chain.head.number, live.platform.monotonic, lambda: backfill.target_number, backfill.state_sync
        )
        self._apply_jobs: LongPollTasks[tuple[ValidationResult, float]] = LongPollTasks()
        self._fallback_jobs: LongPollTasks[Flashblock] = LongPollTasks()

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name."""
        return {
            "engine_exchangeCapabilities": self.exchange_capabilities,
            "engine_forkchoiceUpdatedV3": self.forkchoice_updated,
            "engine_getPayloadV3": self.get_payload_v3,
            "engine_getPayloadV4": self.get_payload_v4,
            "engine_getPayloadV5": self.get_payload_v5,
            "engine_newPayloadV3": self.new_payload_v3,
            "engine_newPayloadV4": self.new_payload_v4,
            **dict.fromkeys(OBSOLETE_METHODS, self.reject_obsolete_method),
        }

    def posts(self) -> dict[str, Post]:
        """Return the handlers of the binary POST endpoints, which share the engine port and its JWT."""
        return {
            frames.APPLY_PATH: self.apply_flashblock,
            frames.CANDIDATE_PATH: self.execute_candidate,
            frames.PAYLOAD_PATH: self.payload_flashblocks,
            frames.FALLBACK_BUILD_PATH: self.build_fallback_flashblock,
        }

    async def exchange_capabilities(self, peer_capabilities: Any = None) -> list[str]:
        """engine_exchangeCapabilities: return the supported methods, regardless of the peer's."""
        return list(CAPABILITIES)

    async def forkchoice_updated(self, state_json: Any, attributes_json: Any = None) -> dict[str, Any]:
        """engine_forkchoiceUpdatedV3: set the head and, if attributes are given, start building on it."""
        state = ForkchoiceState.from_json(state_json)
        await self._live.restore_state(state.head)
        status = self._apply_forkchoice(state)
        if state.era and status.status == VALID:
            self._live.enter_era(state.era)
        # The head moves even if the attributes are rejected (engine spec, forkchoiceUpdated).
        attributes = self._read_attributes(attributes_json)
        if status.status != VALID or attributes is None:
            return {"payloadStatus": status.to_json(), "payloadId": None}
        head = self._live.chain.head.header
        if not self._live.spec.is_valid_child_timestamp(head.timestamp, attributes.timestamp):
            raise RpcError(
                INVALID_PAYLOAD_ATTRIBUTES,
                "Invalid payload attributes",
                "timestamp must be later than the head block's",
            )
        self._check_subsecond_time(head, attributes)
        name = payload_id(head.hash, attributes)
        self._live.enter_era(payload_era(name))
        self._live.building_number = head.number + 1
        try:
            self._source.start(name, head, attributes)
        except ExecutionError as error:
            raise RpcError(INVALID_PAYLOAD_ATTRIBUTES, "Invalid payload attributes", str(error)) from error
        return {"payloadStatus": status.to_json(), "payloadId": data(name)}

    def _check_subsecond_time(self, head: Header, attributes: PayloadAttributes) -> None:
        """With sub-second blocks, check that the second transaction carries the expected millisecond offset."""
        state = self._live.chain.head.state
        assert state is not None, "the head always has its state"
        due = ExpectedBlockTime.for_child(self._live.spec, head, state, attributes.timestamp)
        fault = None if due is None else due.find_error(attributes.timestamp, attributes.transactions)
        if fault is not None:
            raise RpcError(INVALID_PARAMS, "Invalid params", fault)

    def _read_attributes(self, obj: Any) -> PayloadAttributes | None:
        if obj is None:
            return None
        try:
            attributes = PayloadAttributes.from_json(obj, is_dev_chain=self._live.is_dev_chain)
        except WireError as error:
            raise RpcError(INVALID_PAYLOAD_ATTRIBUTES, "Invalid payload attributes", str(error)) from error
        if obj.get("withdrawals") is None:
            raise RpcError(INVALID_PAYLOAD_ATTRIBUTES, "Invalid payload attributes", "withdrawals: missing")
        return attributes

    def _apply_forkchoice(self, state: ForkchoiceState) -> PayloadStatus:
        live = self._live
        bad = live.chain.cached_rejection(state.head)
        if bad is not None:
            return PayloadStatus(INVALID, bad.latest_valid_hash, bad.error)
        if state.head == ZERO_HASH:
            return PayloadStatus(INVALID, None, "forkchoice requested update to zero hash")
        try:
            known = live.executor.insert_into_chain(state.head)
            if known:
                self._check_ancestors(state)
                if live.set_head(state.head, state.safe, state.finalized).removed:
                    self.sync.announce(live.chain.head.number)
                self._backfill.on_head_set(state.head)
        except StoreError as error:
            raise RpcError(SERVER_ERROR, f"chain store: {error}") from error
        except UnknownBlock as error:
            raise RpcError(INVALID_FORKCHOICE_STATE, "Invalid forkchoice state", str(error)) from error
        if not known:
            if state.head in live.chain:
                raise RpcError(
                    INVALID_FORKCHOICE_STATE, "Invalid forkchoice state", "the head block is too old to build on"
                )
            self._backfill.request(state.head, state)
            return PayloadStatus(SYNCING)
        return PayloadStatus(VALID, state.head)

    def _check_ancestors(self, state: ForkchoiceState) -> None:
        """Check that the safe and finalized blocks are known ancestors of the head. A zero hash is not checked."""
        chain = self._live.chain
        head = chain.block_in_memory(state.head)
        assert head is not None
        for name, wanted in (("safe", state.safe), ("finalized", state.finalized)):
            if wanted in (ZERO_HASH, state.head):
                continue
            number = chain.number_of(wanted)
            if number is None:
                raise UnknownBlock(f"{name} block not available in database")
            if number > head.number or chain.ancestor_hashes(state.head)(number) != wanted:
                raise UnknownBlock(f"{name} block not in canonical chain")

    async def get_payload_v3(self, payload: Any) -> dict[str, Any]:
        """engine_getPayloadV3: return the payload with this id, before Isthmus."""
        return await self._get_payload(payload, 3)

    async def get_payload_v4(self, payload: Any) -> dict[str, Any]:
        """engine_getPayloadV4: return the payload with this id, from Isthmus until Karst."""
        return await self._get_payload(payload, 4)

    async def get_payload_v5(self, payload: Any) -> dict[str, Any]:
        """engine_getPayloadV5: return the payload with this id, since Karst. On OP it has the same shape as V4."""
        return await self._get_payload(payload, 5)

    async def _get_payload(self, payload: Any, version: int) -> dict[str, Any]:
        try:
            envelope = await self._source.get(to_bytes(payload, 8, "payloadId"))
        except UnknownPayload as error:
            raise RpcError(UNKNOWN_PAYLOAD, "Unknown payload") from error
        rules = self._live.spec.rules(envelope.payload.timestamp)
        if version != (5 if rules.osaka else 4 if rules.isthmus else 3):
            raise RpcError(UNSUPPORTED_FORK, "Unsupported fork")
        return envelope.to_get_payload_response(version)

    async def reject_obsolete_method(self, *_: Any) -> NoReturn:
        """Reject a pre-Ecotone method with "Unsupported fork". No supported chain is that old."""
        raise RpcError(UNSUPPORTED_FORK, "Unsupported fork")

    async def new_payload_v3(self, payload: Any, blob_hashes: Any, parent_beacon_root: Any) -> dict[str, Any]:
        """engine_newPayloadV3: import a pre-Isthmus block."""
        return await self._new_payload(payload, blob_hashes, parent_beacon_root, isthmus=False)

    async def new_payload_v4(
        self, payload: Any, blob_hashes: Any, parent_beacon_root: Any, requests: Any
    ) -> dict[str, Any]:
        """engine_newPayloadV4: import a block since Isthmus. Execution requests must be empty on OP."""
        if requests != []:
            raise RpcError(INVALID_PARAMS, "executionRequests must be an empty array")
        return await self._new_payload(payload, blob_hashes, parent_beacon_root, isthmus=True)

    async def _new_payload(
        self, payload: Any, blob_hashes: Any, parent_beacon_root: Any, *, isthmus: bool
    ) -> dict[str, Any]:
        if blob_hashes != []:
            raise RpcError(INVALID_PARAMS, "expectedBlobVersionedHashes must be an empty array")
        root = to_bytes(parent_beacon_root, 32, "parentBeaconBlockRoot")
        envelope = Envelope(root, ExecutionPayload.from_json(payload))
        if self._live.spec.is_isthmus(envelope.payload.timestamp) != isthmus:
            raise RpcError(UNSUPPORTED_FORK, "Unsupported fork")
        try:
            block = block_from_envelope(
                self._live.spec, envelope, self._live.executor.transactions_root(envelope.payload)
            )
        except InvalidBlock as error:
            return PayloadStatus(INVALID, None, str(error)).to_json()
        try:
            imported = await self._live.import_block(block)
        except StoreError as error:
            raise RpcError(SERVER_ERROR, f"chain store: {error}") from error
        if imported.status == SYNCING:
            self._backfill.add_orphan(block)
            self.sync.on_peer_head(block.header.number)
        return _to_payload_status(imported).to_json()

    async def apply_flashblock(self, body: bytes) -> PostResponse:
        """Validate the flashblock frame in the body and respond with a MessagePack map, or 400 if it is malformed.

        The status is WORKING while a long-running transaction executes. Repeating the request returns the result once
        it is ready.
        """
        try:
            frame = frames.decode_frame(body)
            shared_result = EMPTY_RESULT
            deferred = []
            if isinstance(frame, frames.CommittedFrame):
                shared_result = (
                    ExecutionResult.from_bytes(frame.execution_result) if frame.execution_result else EMPTY_RESULT
                )
                deferred = [decode_body(each) for each in frame.deferred_bodies]
                frame = frame.frame
            if not isinstance(frame, frames.FlashblockFrame):
                raise WireError("expected a flashblock frame")
            flashblock = decode_body(frame.body)
        except (WireError, ExecutionError) as error:
            return PostResponse.text(400, str(error))
        committed = frame.epoch > 0
        if committed and frame.index == 0:
            self.sync.announce(frame.number - 1)

        async def apply() -> tuple[ValidationResult, float]:
            for each in deferred:  # if one fails, the result is a gap, and the caller sends that one alone
                await self._live.apply(each, committed=committed)
            return await self._live.apply(flashblock, committed=committed, shared_result=shared_result)

        outcome = await self._apply_jobs.poll((frame.digest, committed), apply)
        if outcome is None:
            return PostResponse(msgpack.packb({"status": WORKING}))
        result, took_s = outcome
        span_error = f"INVALID {result.error}" if result.status == INVALID else None
        more: dict[str, Attribute] = {names.VERDICT: result.status, names.COMMITTED: committed}
        self._live.stages.record_frame(frame, names.APPLY, took_s, span_error, kind=SpanKind.SERVER, extra=more)
        response = {
            "status": result.status,
            "expected_index": result.expected_index,
            "block_hash": result.block_hash,
            "error": result.error,
            "execution_us": int(took_s * 1e6),
        }
        # Share the result, so that this group's builder need not execute it again.
        if committed and shared_result == EMPTY_RESULT and flashblock.diff.transactions:
            executor = self._live.executor
            get_result = executor.full_execution_result if result.status == VALID else executor.execution_result
            response["found"] = get_result(frame.payload_id, frame.index).to_bytes()
        return PostResponse(msgpack.packb(response))

    async def execute_candidate(self, body: bytes) -> PostResponse:
        """Execute the candidate frame in the body ahead of its flashblock. Respond 400 if it is malformed."""
        try:
            frame = frames.decode_frame(body)
        except WireError as error:
            return PostResponse.text(400, str(error))
        if not isinstance(frame, frames.CandidateFrame):
            return PostResponse.text(400, "expected a candidate frame")
        await self._live.execute_candidate(frame.payload_id, frame.index, frame.transactions)
        return PostResponse(b"")

    async def payload_flashblocks(self, body: bytes) -> PostResponse:
        """Respond with a payload as a MessagePack list of flashblock frames, or 404 if it is unknown.

        The body is the 8-byte payload id.
        """
        source = self._source
        if not isinstance(source, StreamablePayloadSource):
            return PostResponse.text(404, "not available on a builder, which streams its flashblocks itself")
        began = time.time()
        try:
            built = source.flashblocks(body)
        except UnknownPayload:
            return PostResponse.text(404, "unknown payload")
        base = built[0].base
        assert base is not None, "index 0 always has a base"
        encoded = [frames.encode_frame(self._to_traced_frame(one, base.parent_hash, began)) for one in built]
        return PostResponse(msgpack.packb(encoded))

    async def build_fallback_flashblock(self, body: bytes) -> PostResponse:
        """Build the flashblock named by (payload id, index) in the body, and respond with its frame.

        Responds 404 if it cannot be built, and 202 while a long-running transaction executes: repeat the request.
        """
        source = self._source
        if not isinstance(source, StreamablePayloadSource):
            return PostResponse.text(404, "not available on a builder, which streams its flashblocks itself")
        began = time.time()
        try:
            name, index = msgpack.unpackb(body)
            built = await self._fallback_jobs.poll((name, index), lambda: source.build_fallback_flashblock(name, index))
        except (UnknownPayload, UnexpectedIndex, ExecutionError, ValueError, TypeError) as error:
            return PostResponse.text(404, str(error))
        if built is None:
            return PostResponse.text(202, "the flashblock is still being built; repeat the request")
        followed = self._live.executor.followed_block(name)
        assert followed is not None, "the flashblock was just added to the executor"
        frame = self._to_traced_frame(built, followed.parent_hash, began)
        return PostResponse(frames.encode_frame(frame))

    def _to_traced_frame(self, built: Flashblock, parent_hash: bytes, began: float) -> frames.FlashblockFrame:
        """Frame a flashblock built in fallback mode, and record the same spans as a builder would."""
        trace = self._live.build_trace
        now = time.time()
        hashes = tuple(built.metadata.receipts)
        context = trace.on_built(built.payload_id, built.number, built.index, began, now, hashes)
        frame = frames.build_frame(
            built, encode_body(built), parent_hash, traceparent=context, is_dev_chain=self._live.is_dev_chain
        )
        trace.on_published(built.payload_id, built.number, built.index, hashes, now)
        return frame


def _to_payload_status(imported: ImportResult) -> PayloadStatus:
    return PayloadStatus(imported.status, imported.latest_valid_hash, imported.error)
