"""Incident files that a release saved load and print in this one.

`incidents/COMMIT.tar.xz` has a directory per incident: `leader-killed` is from a real cluster, the others from the
simulator.
"""

import json
import re
from enum import Enum
from pathlib import Path

import msgspec
import pytest

from flashblocks import story
from flashblocks.cli.main import main
from tests.support.archives import unpack

ARCHIVES = sorted(Path(__file__).with_name("incidents").glob("*.tar.xz"))


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def incidents(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("incidents")
    unpack(request.param, directory)
    found = sorted(directory.iterdir())
    assert found
    return found


def test_incident_command_prints_saved_incidents(incidents, capsys):
    for incident in incidents:
        assert main(["incident", "--from", str(incident), "--json"]) == 0
        printed = json.loads(capsys.readouterr().out)
        assert len({line["node"] for line in printed["lines"]}) >= 2


@pytest.mark.extended
def test_incident_command_prints_words_instead_of_class_names(incidents, capsys):
    for incident in incidents:
        assert main(["incident", "--from", str(incident)]) == 0
        printed = capsys.readouterr().out
        assert "state changed (" in printed
        assert not re.findall(r"\b[A-Z][a-z]+[A-Z]\w+", printed)


@pytest.mark.extended
def test_every_step_of_a_saved_story_is_decoded(incidents):
    for path in (path for incident in incidents for path in incident.iterdir()):
        lines = path.read_bytes().splitlines()
        _, steps, _ = story.read_story(lines)
        assert len(steps) == len(lines) - 1 > 0, path
        assert all(isinstance(each, msgspec.Struct) for step in steps for each in (step.event, *step.actions)), path


def test_version_1_types_map_to_existing_names():
    for old_name, (name, renamed) in story.load_v1_types().items():
        kind = story.resolve_type(name)
        members = kind.__members__ if issubclass(kind, Enum) else kind.__struct_fields__
        assert set(renamed.values()) <= set(members), old_name


def test_every_type_that_a_release_may_have_written_keeps_its_name():
    """After renaming or moving one of these types, add it to `STABLE_NAMES`."""
    modules = json.loads(Path(__file__).with_name("story_types.json").read_text())
    names = [f"{module}.{kind}" for module, kinds in modules.items() for kind in kinds.split()]
    assert [name for name in names if story.resolve_type(name) is None] == []
    assert [story._stable_name(story.resolve_type(name)) for name in names] == names
