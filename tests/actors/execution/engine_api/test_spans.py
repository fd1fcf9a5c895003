"""An execution client's Engine API spans join the caller's trace and follow the OpenTelemetry conventions."""

from pathlib import Path
from typing import Any

import pytest

from flashblocks.actors.execution.engine_api.spans import traced_methods
from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.tracing import names
from flashblocks.tracing.context import block_root
from flashblocks.tracing.reader import Span, read_files
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer, noop_tracer
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.jsonrpc import RpcError

ROOT = block_root(901, b"\3" * 8)


async def spans_of(directory: Path, method: str, response: Any, traceparent: str) -> list[Span]:
    async def serve(*_: Any) -> Any:
        if isinstance(response, Exception):
            raise response
        return response

    stages = StageRecorder(create_tracer("fallback-el", "sequencer-0", directory, {}))
    CALLER.set(Caller(traceparent=traceparent))
    served = traced_methods(stages, {method: serve})[method]
    if isinstance(response, Exception):
        with pytest.raises(type(response)):
            await served("params")
    else:
        assert await served("params") == response
    stages.close()
    return read_files(directory)


async def test_call_with_traceparent_records_span_in_that_trace(tmp_path):
    response = {"payloadStatus": {"status": "VALID"}, "payloadId": "0x03"}
    (span,) = await spans_of(tmp_path, "engine_forkchoiceUpdatedV3", response, ROOT.traceparent)
    assert (span.stage, span.service, span.parent_id) == (
        names.FORKCHOICE_UPDATED,
        "fallback-el",
        f"{ROOT.span_id:016x}",
    )
    assert span.trace_id == f"{ROOT.trace_id:032x}"
    assert span.error is None
    assert span.attributes == {
        "rpc.system.name": "jsonrpc",
        "rpc.method": "engine_forkchoiceUpdatedV3",
        "jsonrpc.protocol.version": "2.0",
        "stage": names.FORKCHOICE_UPDATED,
    }


@pytest.mark.parametrize("traceparent", ["", "no traceparent"])
async def test_call_without_valid_traceparent_records_no_span(tmp_path, traceparent):
    assert await spans_of(tmp_path, "engine_newPayloadV4", {"status": "VALID"}, traceparent) == []


async def test_rpc_error_is_recorded_with_its_code(tmp_path):
    (span,) = await spans_of(tmp_path, "engine_getPayloadV4", RpcError(-38001, "Unknown payload"), ROOT.traceparent)
    assert (span.stage, span.error) == (names.GET_PAYLOAD, "Unknown payload")
    assert span.attributes["rpc.response.status_code"] == span.attributes["error.type"] == "-38001"


async def test_invalid_status_is_a_span_error_and_syncing_is_not(tmp_path):
    invalid = {"status": "INVALID", "validationError": "state root"}
    (span,) = await spans_of(tmp_path / "a", "engine_newPayloadV4", invalid, ROOT.traceparent)
    assert span.error == "INVALID state root"
    (span,) = await spans_of(tmp_path / "b", "engine_newPayloadV4", {"status": "SYNCING"}, ROOT.traceparent)
    assert span.error is None


def test_methods_are_not_wrapped_when_tracing_is_off():
    async def serve() -> None: ...

    methods = {"engine_newPayloadV4": serve}
    assert traced_methods(StageRecorder(noop_tracer()), methods) == methods


async def test_calls_without_traceparent_join_the_trace_of_their_payload(tmp_path):
    """Like upstream op-node's calls: the first precedes any flashblock, and the last has only a block hash."""
    payload = bytes([3] * 8)
    block_hash = bytes([5] * 32)
    stages = StageRecorder(create_tracer("fallback-el", "sequencer-0", tmp_path, {}))

    async def begin(state, attributes):
        return {"payloadStatus": {"status": "VALID"}, "payloadId": "0x" + payload.hex()}

    async def take(envelope, *_):
        return {"status": "VALID"}

    served = traced_methods(stages, {"engine_forkchoiceUpdatedV3": begin, "engine_newPayloadV4": take})
    await served["engine_forkchoiceUpdatedV3"]({"headBlockHash": "0x" + bytes(32).hex()}, {})
    frame = FlashblockFrame(1, 7, 0, payload, bytes(32), block_hash, bytes(32), ROOT.traceparent, b"")
    stages.record_frame(frame, names.APPLY, 0.01)
    await served["engine_newPayloadV4"]({"blockHash": "0x" + block_hash.hex()}, [])
    await served["engine_newPayloadV4"]({"blockHash": "0x" + bytes(32).hex()}, [])
    stages.close()
    spans = read_files(tmp_path)
    assert sorted(span.stage for span in spans) == [names.FORKCHOICE_UPDATED, names.NEW_PAYLOAD, names.APPLY]
    assert {span.trace_id for span in spans} == {f"{ROOT.trace_id:032x}"}
