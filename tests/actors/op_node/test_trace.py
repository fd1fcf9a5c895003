"""Tests that op-node records each step in its block's trace, which is derived from the payload id."""

from pathlib import Path

from prometheus_client import CollectorRegistry

from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.actors.op_node.trace import OpNodeTrace
from flashblocks.op_node.actions import CommitPayloadAction, InsertPayloadAction, QueryOpenBlockAction, SealBlockAction
from flashblocks.tracing import names
from flashblocks.tracing.context import block_root, parse_traceparent
from flashblocks.tracing.reader import Span, read_files
from flashblocks.tracing.stages import create_stage_recorder
from flashblocks.wire.engine import Envelope, ExecutionPayload

PAYLOAD = b"\3" * 8
ENVELOPE = Envelope(
    parent_beacon_block_root=b"\0" * 32,
    payload=ExecutionPayload(
        parent_hash=b"\1" * 32,
        fee_recipient=b"\0" * 20,
        state_root=b"\0" * 32,
        receipts_root=b"\0" * 32,
        logs_bloom=b"\0" * 256,
        prev_randao=b"\0" * 32,
        block_number=22,
        gas_limit=1,
        gas_used=0,
        timestamp=1,
        extra_data=b"",
        base_fee_per_gas=1,
        block_hash=b"\2" * 32,
        transactions=(),
        blob_gas_used=0,
        excess_blob_gas=0,
        withdrawals_root=b"\0" * 32,
    ),
)


def recorded_spans(trace: OpNodeTrace, directory: Path) -> list[Span]:
    trace.stages.close()
    return sorted(read_files(directory), key=lambda span: span.start)


def test_the_steps_of_a_block_are_in_its_trace(tmp_path: Path) -> None:
    trace = OpNodeTrace(901, create_stage_recorder("op-node", "sequencer-0", str(tmp_path), CollectorRegistry()))
    root = block_root(901, PAYLOAD)
    assert trace.on_step_started(QueryOpenBlockAction(1)) is None
    headers = trace.on_step_started(SealBlockAction(1, PAYLOAD, 4))
    assert headers is not None
    parents = [parse_traceparent(headers["traceparent"])]
    trace.on_step_finished(SealBlockAction(1, PAYLOAD, 4), 0.3)
    for step, *result in (
        (CommitPayloadAction(1, ENVELOPE), 0.2, "prefix mismatch"),
        (InsertPayloadAction(1, ENVELOPE), 0.1),
    ):
        parents.append(parse_traceparent(trace.on_step_started(step)["traceparent"]))
        trace.on_step_finished(step, *result)
    spans = recorded_spans(trace, tmp_path)
    assert parents == [root._replace(span_id=int(span.span_id, 16)) for span in spans], "each step is its calls' parent"
    assert [span.stage for span in spans] == [names.GET_PAYLOAD, names.COMMIT_PAYLOAD, names.IMPORT]
    assert {(span.trace_id, span.parent_id) for span in spans} == {(f"{root.trace_id:032x}", f"{root.span_id:016x}")}
    assert [span.error for span in spans] == [None, "prefix mismatch", None]
    assert spans[2].attributes[names.BLOCK_NUMBER] == 22


def test_an_import_is_in_the_trace_that_the_conductor_names(tmp_path: Path) -> None:
    trace = OpNodeTrace(901, create_stage_recorder("op-node", "sequencer-1", str(tmp_path), CollectorRegistry()))
    trace.on_imported(ENVELOPE, 0.2, "next")  # without a traceparent, only the duration is recorded
    token = CALLER.set(Caller(traceparent=block_root(901, PAYLOAD).traceparent))
    trace.on_imported(ENVELOPE, 0.1, "next")
    CALLER.reset(token)
    (span,) = recorded_spans(trace, tmp_path)
    assert (span.stage, span.trace_id) == (names.IMPORT, f"{block_root(901, PAYLOAD).trace_id:032x}")
    assert (span.service, span.instance, span.attributes[names.OUTCOME]) == ("op-node", "sequencer-1", "next")
