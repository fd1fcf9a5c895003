"""Incident files that a release saved load, print and replay in this one.

`incidents/COMMIT.tar.xz` has a directory per incident: one from a real cluster, the others from the simulator.
"""

import json
import tarfile
from pathlib import Path

import pytest

from flashblocks import story
from flashblocks.cli.main import main
from tests.promises.survey import keys, missing

ARCHIVES = sorted(Path(__file__).with_name("incidents").glob("*.tar.xz"))


@pytest.fixture(scope="module", params=ARCHIVES, ids=lambda path: path.name.removesuffix(".tar.xz"))
def incidents(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("incidents")
    with tarfile.open(request.param) as archive:
        archive.extractall(directory, filter="data")
    found = sorted(directory.iterdir())
    assert found
    return found


def test_incident_command_prints_saved_incidents(incidents, capsys):
    for incident in incidents:
        assert main(["incident", "--from", str(incident), "--json"]) == 0
        assert "incident" not in missing("json", {"incident": keys(json.loads(capsys.readouterr().out))})


def test_saved_stories_replay_to_the_same_actions(incidents):
    for path in (path for incident in incidents for path in incident.iterdir()):
        core, moments, _ = story.read_story(path.read_bytes().splitlines())
        assert moments, path
        for moment, actions in story.replay(core, moments):
            assert actions == moment.actions, path
