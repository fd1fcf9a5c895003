"""Strictly parse the options of `debug_trace…`: the tracer, its configuration and the timeout.

The tracers import py-evm, so each is imported only when it is created.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import msgspec

from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.wire.duration import to_seconds
from flashblocks.wire.hexadecimal import WireError, short_repr, to_int, to_object

if TYPE_CHECKING:
    from flashblocks.execution.evm.traced_frame import Tracer

TracerFactory = Callable[[TraceSizeBudget, int], "Tracer"]
"""Creates the tracer for one transaction, given the size budget and the number of earlier logs in its block."""


class TraceOptions(msgspec.Struct, frozen=True):
    """Parsed trace options. `timeout_s` is None if the request sets no timeout."""

    create_tracer: TracerFactory
    timeout_s: float | None


def parse_trace_options(value: Any) -> TraceOptions:
    """Parse the optional trace configuration object. Raises WireError."""
    config: Mapping[str, Any] = {} if value is None else to_object(value, "trace config")
    name = config.get("tracer") or ""
    given = config.get("tracerConfig")
    tracer_config: Mapping[str, Any] = {} if given is None else to_object(given, "tracerConfig")
    factories = {
        "": _struct_logger_factory,
        "callTracer": _call_tracer_factory,
        "prestateTracer": _prestate_tracer_factory,
        "noopTracer": _noop_tracer_factory,
    }
    if not isinstance(name, str) or name not in factories:
        raise WireError(
            f"tracer {short_repr(name)} is not supported; use callTracer, prestateTracer or noopTracer, "
            "or omit it for the struct logger"
        )
    return TraceOptions(factories[name](tracer_config if name else config), _parse_timeout(config.get("timeout")))


def _struct_logger_factory(config: Mapping[str, Any]) -> TracerFactory:
    flags = {
        "memory": _parse_flag(config, "enableMemory"),
        "stack": not _parse_flag(config, "disableStack"),
        "storage": not _parse_flag(config, "disableStorage"),
        "return_data": _parse_flag(config, "enableReturnData"),
    }
    limit = _parse_limit(config.get("limit"))

    def create(budget: TraceSizeBudget, _: int) -> Tracer:
        from flashblocks.execution.rpc.tracers.struct_logger import StructLogger, StructLoggerConfig

        return StructLogger(StructLoggerConfig(**flags, limit=limit), budget)

    return create


def _call_tracer_factory(config: Mapping[str, Any]) -> TracerFactory:
    top = _parse_flag(config, "onlyTopCall")
    logs = _parse_flag(config, "withLog")

    def create(budget: TraceSizeBudget, index: int) -> Tracer:
        from flashblocks.execution.rpc.tracers.call_tree import CallTracer

        return CallTracer(budget, only_top_call=top, with_log=logs, first_log_index=index)

    return create


def _prestate_tracer_factory(config: Mapping[str, Any]) -> TracerFactory:
    flags = {
        "diff": _parse_flag(config, "diffMode"),
        "code": not _parse_flag(config, "disableCode"),
        "storage": not _parse_flag(config, "disableStorage"),
        "empty": _parse_flag(config, "includeEmpty"),
    }
    if flags["diff"] and flags["empty"]:
        raise WireError("cannot use diffMode with includeEmpty")

    def create(budget: TraceSizeBudget, _: int) -> Tracer:
        from flashblocks.execution.rpc.tracers.prestate import PrestateConfig, PrestateTracer

        return PrestateTracer(PrestateConfig(**flags), budget)

    return create


def _noop_tracer_factory(_: Mapping[str, Any]) -> TracerFactory:
    def create(budget: TraceSizeBudget, index: int) -> Tracer:
        from flashblocks.execution.evm.traced_frame import Tracer

        return Tracer()

    return create


def _parse_flag(config: Mapping[str, Any], name: str) -> bool:
    value = config.get(name)
    if not isinstance(value, bool | None):
        raise WireError(f"{name}: expected true or false")
    return bool(value)


def _parse_limit(value: Any) -> int:
    if value is None:
        return 0
    return value if isinstance(value, int) and not isinstance(value, bool) else to_int(value, "limit")


def _parse_timeout(value: Any) -> float | None:
    """Parse a Go duration such as "1m30s" into seconds."""
    try:
        return None if value is None else to_seconds(value if isinstance(value, str) else short_repr(value))
    except ValueError as error:
        raise WireError(f"timeout: {error}") from None
