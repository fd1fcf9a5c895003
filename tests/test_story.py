"""The steps of a story stay readable when the core's private state changes, and an impossible replay is explained."""

import dataclasses
import json
import sys

import pytest

from flashblocks import story
from flashblocks.conductor.events import OpNodeStatusEvent
from flashblocks.wire.bounded_dict import BoundedDict
from tests.conductor.core_harness import CoreHarness

OUTDATED_PARTS = {
    "deleted module": {"#": -1, "is": "flashblocks.conductor.deleted.Part"},
    "deleted class": {"#": -1, "is": "flashblocks.conductor.core.Deleted"},
    "deleted enum member": {"enum": "flashblocks.conductor.op_node_sync.SyncPhase", "name": "DELETED"},
    "new required field": {"#": -1, "is": "flashblocks.conductor.actions.QueryOpNodeAction"},
    "attribute that became a property": {"#": -1, "is": "flashblocks.conductor.core.ConductorCore", "epoch": 1},
}


@pytest.fixture
def saved():
    """Return the lines of a story whose first steps answer requests that the saved core holds."""
    harness = CoreHarness()
    harness.core.story.start_segment()
    harness.core.story.start_segment()
    harness.run(0.5)
    return [json.loads(line) for line in harness.core.story.encode_lines()]


def read(saved):
    return story.read_story(map(json.dumps, saved))[:2]


def test_replay_with_the_same_code_gives_the_same_actions(saved):
    core, steps = read(saved)
    assert any(isinstance(step.event, OpNodeStatusEvent) for step in steps)
    assert [actions for _, actions in story.replay(core, steps)] == [step.actions for step in steps]


def test_saved_cache_keeps_its_entries_and_its_bound():
    core = CoreHarness().core
    core.cache = BoundedDict(2)
    core.cache.update({b"a": 1, b"b": 2})
    core.story.start_segment()
    core.story.start_segment()
    core.cache.clear()
    cache = story.read_story(core.story.encode_lines())[0].cache
    cache[b"c"] = 3
    assert cache == {b"b": 2, b"c": 3}


CONDUCTOR_DATACLASSES = [
    each
    for name, module in sorted(sys.modules.items())
    if name.startswith("flashblocks.conductor.")
    for each in vars(module).values()
    if isinstance(each, type) and dataclasses.is_dataclass(each) and each.__module__ == name
]


@pytest.mark.parametrize("kind", CONDUCTOR_DATACLASSES)
def test_every_dataclass_of_the_conductor_is_copied_and_read_back(kind):
    values = {field.name: [number] for number, field in enumerate(dataclasses.fields(kind))}
    core = CoreHarness().core
    core.part = object.__new__(kind)
    for name, value in values.items():
        object.__setattr__(core.part, name, value)
    core.story.start_segment()
    core.story.start_segment()
    part = story.read_story(core.story.encode_lines())[0].part
    assert {name: getattr(part, name) for name in values} == values


@pytest.mark.parametrize("change", OUTDATED_PARTS)
def test_steps_of_an_outdated_core_are_read_but_not_replayed(saved, change):
    _, expected = read(saved)
    saved[0]["core"] = {"part": OUTDATED_PARTS[change], **saved[0]["core"]}
    core, steps = read(saved)
    assert steps == expected
    with pytest.raises(ValueError, match="the commit that wrote it"):
        list(story.replay(core, steps))


def test_replay_names_the_state_that_the_saved_core_lacks(saved):
    saved[0]["core"] = {name.replace("poller", "renamed"): each for name, each in saved[0]["core"].items()}
    with pytest.raises(ValueError, match=r"the commit that wrote it.*poller"):
        list(story.replay(*read(saved)))
