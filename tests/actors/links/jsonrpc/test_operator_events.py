"""Operators' calls that change a component are events."""

import pytest

from flashblocks.actors.component.switches import CONDUCTOR_USER_AGENT
from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.actors.links.jsonrpc.operator_events import record_operator_calls
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.tracing.tracer_harness import TracerHarness

SECRET = "hunter2"


async def accept(*_):
    return "result"


async def refuse(*_):
    raise RpcError(SERVER_ERROR, "not the leader")


async def test_call_is_recorded_with_its_subject_and_without_credentials_or_free_text():
    harness = TracerHarness()
    methods = dict.fromkeys(("conductor_rewind", "conductor_overrideLeader", "debug_setExecutionMode"), accept)
    methods = record_operator_calls(methods, harness.tracer, "sequencer-0/conductor")
    CALLER.set(Caller("10.0.0.9", authorization=f"Bearer {SECRET}", user_agent=SECRET))
    assert await methods["conductor_rewind"]("0x5", None, SECRET) == "result"
    await methods["conductor_overrideLeader"](True)
    await methods["debug_setExecutionMode"]({"execution_mode": "disabled", "note": SECRET})
    spans = harness.spans()
    assert [span.name for span in spans] == [
        "operator conductor_rewind 0x5",
        "operator conductor_overrideLeader true",
        "operator debug_setExecutionMode disabled",
    ]
    assert spans[0].attributes["event.detail"] == "conductor_rewind 0x5, from 10.0.0.9"
    assert SECRET not in repr(spans)


async def test_refusals_reads_and_the_conductors_own_calls_are_not():
    harness = TracerHarness()
    methods = {"conductor_pause": refuse, "conductor_paused": accept, "admin_startSequencer": accept}
    methods = record_operator_calls(methods, harness.tracer, "sequencer-0/op-node")
    CALLER.set(Caller(user_agent=CONDUCTOR_USER_AGENT))
    with pytest.raises(RpcError):
        await methods["conductor_pause"]()
    await methods["conductor_paused"]()
    await methods["admin_startSequencer"]("0x00")
    assert harness.spans() == []
