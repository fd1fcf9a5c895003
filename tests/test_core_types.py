"""Events and actions of every core are recognisable by their base type and by their name."""

import importlib
import typing
from pathlib import Path

import pytest

import flashblocks
from flashblocks.core_types import BaseAction, BaseEvent
from flashblocks.wire.frames import Frame

PACKAGE = Path(flashblocks.__file__).parent
CORES = ("builder", "conductor", "ingress", "op_node", "rollup_boost", "rpc_node", "websocket_proxy")


def union_members(core, name):
    """Return the classes in a core's `Event` or `Action` union, or none if it has no such module."""
    module = f"{name.lower()}s"
    if not (PACKAGE / core / f"{module}.py").exists():
        return ()
    return typing.get_args(getattr(importlib.import_module(f"flashblocks.{core}.{module}"), name, None))


@pytest.mark.parametrize("core", CORES)
def test_events_and_actions_have_distinct_types(core):
    events = set(union_members(core, "Event")) - set(typing.get_args(Frame))  # a received frame is its own event
    actions = union_members(core, "Action")
    assert actions
    assert [each for each in events if not (issubclass(each, BaseEvent) and each.__name__.endswith("Event"))] == []
    assert [each for each in actions if not (issubclass(each, BaseAction) and each.__name__.endswith("Action"))] == []
    assert not events & set(actions)
