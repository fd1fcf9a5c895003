"""The events of operators' calls that change a component."""

import time
from collections.abc import Mapping
from functools import wraps
from typing import Any

from flashblocks.actors.component.switches import CONDUCTOR_USER_AGENTS
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.tracing.events import Event, Kind, record_event
from flashblocks.tracing.tracer import Tracer

RECORDED_METHODS = frozenset(
    {
        *(f"conductor_{name}" for name in ("pause", "resume", "stop", "overrideLeader", "rewind")),
        *(f"conductor_{name}" for name in ("transferLeader", "transferLeaderToServer")),
        *(f"conductor_{name}" for name in ("addServerAsVoter", "addServerAsNonvoter", "demoteVoter", "removeServer")),
        *(f"admin_{name}" for name in ("startSequencer", "stopSequencer", "overrideLeader", "setLogLevel")),
        *(f"admin_{name}" for name in ("setRecoverMode", "setSequencerMaxSafeLag", "resetDerivationPipeline")),
        *(f"admin_{name}" for name in ("dropTransaction", "dropSenderTransactions", "clearTxpool")),
        *("debug_setExecutionMode", "miner_setGasLimit", "miner_setGasPrice"),
    }
)
"""A batcher calls miner_setMaxDASize all the time, so that is no event."""
CONDUCTORS_METHODS = ("admin_startSequencer", "admin_stopSequencer", "admin_resetDerivationPipeline")
ARGUMENT_CHARACTERS_MAX = 66


def record_operator_calls(methods: Mapping[str, Method], tracer: Tracer, target: str) -> dict[str, Method]:
    """Return `methods`, of which the `RECORDED_METHODS` record an event when they succeed."""
    return {
        name: _wrap(name, method, tracer, target) if name in RECORDED_METHODS else method
        for name, method in methods.items()
    }


def _wrap(name: str, method: Method, tracer: Tracer, target: str) -> Method:
    @wraps(method)
    async def call(*params: Any) -> Any:
        start = time.time()
        result = await method(*params)
        caller = CALLER.get()
        if name not in CONDUCTORS_METHODS or not caller.user_agent.startswith(CONDUCTOR_USER_AGENTS):
            action = f"{name} {_describe_subject(params)}".strip()
            detail = f"{action}, from {caller.address}" if caller.address else action
            record_event(tracer, Event(Kind.OPERATOR, target, start, time.time(), detail))
        return result

    return call


def _describe_subject(params: tuple[Any, ...]) -> str:
    """Return the first parameter: a member, block, mode or flag. Later ones are addresses and free text."""
    first = params[0] if params else ""
    first = first.get("execution_mode", "") if isinstance(first, dict) else first
    return (str(first).lower() if isinstance(first, bool) else str(first))[:ARGUMENT_CHARACTERS_MAX]
