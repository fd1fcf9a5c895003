"""Trace on both engines. The interpreter's trace is the reference for revm's."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import orjson

from flashblocks.execution.evm import backend
from flashblocks.execution.evm.traced_frame import Tracer
from flashblocks.execution.rpc.tracers.flat_calls import FlatCallTracer
from flashblocks.execution.rpc.tracers.options import TracerFactory, parse_trace_options
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget

Run = Callable[[TracerFactory, TraceSizeBudget], Any]
"""Traces something from its beginning, each time it is called."""


def tracer(name: str, **config: bool) -> TracerFactory:
    return parse_trace_options({"tracer": name, "tracerConfig": config}).create_tracer


CALLS = tracer("callTracer", withLog=True)
PRESTATE = tracer("prestateTracer", includeEmpty=True)
DIFF = tracer("prestateTracer", diffMode=True)
TRACERS: list[TracerFactory] = [
    CALLS,
    PRESTATE,
    DIFF,
    tracer("callTracer"),
    tracer("callTracer", onlyTopCall=True, withLog=True),
    tracer("prestateTracer", disableCode=True, disableStorage=True),
    tracer("noopTracer"),
    lambda budget, _: FlatCallTracer(budget),
]


def trace_in_revm(run: Run, create_tracer: TracerFactory) -> bytes:
    """Return the encoded trace, and fail if the interpreter runs."""
    with patch.object(backend, "_interpret", side_effect=AssertionError("the interpreter ran")):
        return orjson.dumps(run(create_tracer, TraceSizeBudget(25_000_000)))


def trace_in_interpreter(run: Run, create_tracer: TracerFactory) -> bytes:
    def create(budget: TraceSizeBudget, first_log_index: int) -> Tracer:
        created = create_tracer(budget, first_log_index)
        created.revm_details = None
        return created

    return orjson.dumps(run(create, TraceSizeBudget(25_000_000)))


def agreed_trace(run: Run, create_tracer: TracerFactory) -> bytes:
    """Return the encoded trace, after checking that both engines give the same bytes."""
    trace = trace_in_revm(run, create_tracer)
    assert trace == trace_in_interpreter(run, create_tracer)
    return trace
