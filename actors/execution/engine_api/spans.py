"""Spans for an execution client's Engine API calls, recorded in the trace of the block that they concern."""

import time
from collections.abc import Mapping
from functools import wraps
from typing import Any

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.tracing import names
from flashblocks.tracing.engine_calls import payload_key
from flashblocks.tracing.stages import StageRecorder
from flashblocks.wire.jsonrpc import RpcError

SPAN_NAMES = {
    "engine_forkchoiceUpdatedV3": names.FORKCHOICE_UPDATED,
    "engine_newPayloadV3": names.NEW_PAYLOAD,
    "engine_newPayloadV4": names.NEW_PAYLOAD,
    "engine_getPayloadV3": names.GET_PAYLOAD,
    "engine_getPayloadV4": names.GET_PAYLOAD,
    "engine_getPayloadV5": names.GET_PAYLOAD,
}


def traced_methods(stages: StageRecorder, methods: Mapping[str, Method]) -> dict[str, Method]:
    """Return the handlers, with those in `SPAN_NAMES` wrapped to record a span in their block's trace."""
    if not stages.tracer.enabled:
        return dict(methods)
    return {name: _traced(stages, name, serve) if name in SPAN_NAMES else serve for name, serve in methods.items()}


def _traced(stages: StageRecorder, method: str, serve: Method) -> Method:
    @wraps(serve)
    async def served(*params: Any) -> Any:
        traceparent = CALLER.get().traceparent
        response = None
        began = time.time()
        error = None
        status = ""
        try:
            response = await serve(*params)
            error = _payload_error(response)
            return response
        except RpcError as rpc_error:
            error = rpc_error.message
            status = str(rpc_error.code)
            raise
        finally:
            payload = b"" if traceparent else payload_key(params, response)
            now = time.time()
            stages.record_call(
                traceparent, SPAN_NAMES[method], began, now, error, payload, method=method, status=status
            )

    return served


def _payload_error(response: Any) -> str | None:
    """Return the validation error of an INVALID response, else None. SYNCING is not an error."""
    status = response.get("payloadStatus", response) if isinstance(response, dict) else {}
    return f"INVALID {status.get('validationError') or ''}".rstrip() if status.get("status") == "INVALID" else None
