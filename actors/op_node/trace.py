"""op-node's spans: sequencer steps and payload imports, each recorded in the trace of its block."""

import time

from opentelemetry.trace import SpanKind

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.op_node import actions
from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext, block_root, parse_traceparent, root_context
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import StageRecorder, jsonrpc_attributes
from flashblocks.wire.base_time import is_muted_empty_block
from flashblocks.wire.engine import Envelope
from flashblocks.wire.payload_id import payload_id

SPANS: dict[type[actions.SequencerStep], str] = {
    actions.StartBuildAction: names.FORKCHOICE_UPDATED,
    actions.SealBlockAction: names.GET_PAYLOAD,
    actions.CommitPayloadAction: names.COMMIT_PAYLOAD,
    actions.InsertPayloadAction: names.IMPORT,
}
METHODS: dict[type[actions.SequencerStep], str] = {
    actions.StartBuildAction: "engine_forkchoiceUpdatedV3",
    actions.SealBlockAction: "engine_getPayload",
    actions.CommitPayloadAction: "conductor_commitUnsafePayload",
}


class OpNodeTrace:
    """Records the spans of one op-node. Blocks are sequenced one at a time, so steps belong to the latest trace."""

    def __init__(self, chain_id: int, stages: StageRecorder) -> None:
        self.stages = stages
        self._chain_id = chain_id
        self._root: TraceContext | None = None
        self._step_span: TraceContext | None = None
        self._is_muted = False
        """Whether the current block is untraced. Of the empty single-flashblock blocks, one in ten is traced."""

    def on_step_started(self, step: actions.SequencerStep) -> dict[str, str] | None:
        """Record that a step starts, and return the trace headers for its calls."""
        if isinstance(step, actions.StartBuildAction):
            attributes = step.attributes
            self._is_muted = not attributes.required_tx and is_muted_empty_block(
                step.head.number + 1, attributes.transactions, attributes.parent_beacon_block_root
            )
            self._root = self._payload_root(payload_id(step.head.hash, step.attributes))
        elif isinstance(step, actions.SealBlockAction):
            self._root = self._payload_root(step.payload_id)
        self._step_span = self._root and self.stages.tracer.new_span_context(self._root)
        return None if self._step_span is None else {"traceparent": self._step_span.traceparent}

    def _payload_root(self, payload: bytes) -> TraceContext:
        root = block_root(self._chain_id, payload)
        return root._replace(sampled=False) if self._is_muted else self.stages.tracer.apply_sampler(root)

    def on_step_finished(self, step: actions.SequencerStep, took_s: float, error: str | None = None) -> None:
        """Record the span and the duration of a finished step."""
        root = self._root
        if root is None or isinstance(step, actions.QueryOpenBlockAction):
            return
        attributes: dict[str, Attribute] = {names.OUTCOME: error or "ok"}
        if type(step) in METHODS:
            attributes |= jsonrpc_attributes(METHODS[type(step)])
        if isinstance(step, actions.CommitPayloadAction | actions.InsertPayloadAction):
            attributes |= _block_attributes(step.envelope)
        now = time.time()
        kind = SpanKind.INTERNAL if isinstance(step, actions.InsertPayloadAction) else SpanKind.CLIENT
        stage = SPANS[type(step)]
        self.stages.observe(stage, took_s, root)
        self.stages.tracer.record_stage(
            root, stage, now - took_s, now, attributes, kind=kind, error=error, span_context=self._step_span
        )

    def propagation_headers(self) -> dict[str, str] | None:
        """Return the headers that propagate the current caller's trace context to downstream calls."""
        traceparent = CALLER.get().traceparent
        return {"traceparent": traceparent} if traceparent else None

    def on_imported(self, envelope: Envelope, took_s: float, outcome: str, error: str | None = None) -> None:
        """Record the import of a payload from the conductor, in the trace that the call's traceparent names."""
        caller = parse_traceparent(CALLER.get().traceparent)
        if caller is None:
            self.stages.observe(names.IMPORT, took_s)
            return
        now = time.time()
        self.stages.observe(names.IMPORT, took_s, caller)
        attributes = _block_attributes(envelope) | {names.OUTCOME: outcome}
        kind = SpanKind.CONSUMER
        self.stages.tracer.record_stage(
            root_context(caller), names.IMPORT, now - took_s, now, attributes, kind=kind, error=error
        )


def _block_attributes(envelope: Envelope) -> dict[str, Attribute]:
    payload = envelope.payload
    return {
        names.BLOCK_NUMBER: payload.block_number,
        names.BLOCK_HASH: "0x" + payload.block_hash.hex(),
        names.TRANSACTIONS: len(payload.transactions),
    }
