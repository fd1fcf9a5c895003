"""A start that fails leaves the stored options as they were, unless new blocks depend on them."""

import shutil
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.size import SIZE_FILE, encode_size, read_stored_size
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.cluster.storage.failed_start import KEPT_RULES_NOTE, undone_unless_started
from flashblocks.wire.durable import write_file
from tests.support.archives import unpack

SAMPLE = Path(__file__).parents[3] / "promises/stored/data-2ffb8c7.tar.xz"
THREE = ClusterOptions(groups=3)
BAD_SETTING = {"builder": {"max_gas_per_txn": "1"}}


@pytest.fixture(scope="module")
def sample(tmp_path_factory):
    """A data directory with three groups and 13 blocks."""
    directory = tmp_path_factory.mktemp("sample")
    unpack(SAMPLE, directory)
    return directory


@pytest.fixture
def data(sample, tmp_path):
    """The chain of the sample, with its Raft members, before it had a block."""
    directory = tmp_path / "data"
    (directory / "sequencer-0/conductor/raft").mkdir(parents=True)
    for path in sample.glob("*.json"):
        shutil.copy(path, directory)
    write_file(directory / SIZE_FILE, encode_size(THREE))
    prepare_data_directory(directory, THREE, 0)
    return directory


def stored(data):
    return {path.name: path.read_bytes() for path in data.glob("*.json")}


def start(data, *, succeeds=False, blocks_of=None, **changes):
    """Store options as a start does, and return the notes. The cluster seals the blocks of the directory given."""
    options = replace(THREE, overrides=BAD_SETTING, **changes)
    notes = []
    with undone_unless_started(data, options, lambda: succeeds, notes.append):
        prepare_data_directory(data, options, int(time.time()))
        write_file(data / SIZE_FILE, encode_size(options))
        (data / "sequencer-0/conductor/raft").mkdir(parents=True, exist_ok=True)
        if blocks_of is not None:
            shutil.copytree(blocks_of / "sequencer-0/builder", data / "sequencer-0/builder")
    return notes


def lagoon_in(seconds):
    return {"upgrades": {"lagoon": int(time.time()) + seconds}}


@pytest.mark.parametrize("changes", [lambda: lagoon_in(3_600), lambda: lagoon_in(0), lambda: {"rewindable": True}])
def test_only_a_start_that_succeeds_changes_the_options(data, changes):
    before = stored(data)
    assert start(data, **changes()) == []
    assert stored(data) == before
    start(data, succeeds=True, **changes())
    assert stored(data)["genesis.json"] != before["genesis.json"]
    assert read_stored_size(data).overrides == BAD_SETTING


def test_upgrade_is_undone_if_the_new_blocks_precede_it(data, sample):
    before = stored(data)
    assert start(data, blocks_of=sample, **lagoon_in(3_600)) == []
    assert stored(data) == before


@pytest.mark.parametrize("changes", [lambda: lagoon_in(0), lambda: {"rewindable": True}])
def test_rules_stay_if_new_blocks_may_follow_them(data, sample, changes):
    before = stored(data)
    assert start(data, blocks_of=sample, **changes()) == [KEPT_RULES_NOTE]
    assert stored(data)["genesis.json"] != before["genesis.json"]
    assert stored(data)[SIZE_FILE] == before[SIZE_FILE]


def test_restored_chain_keeps_only_the_size_of_a_cluster_that_has_sealed_blocks(data, sample):
    shutil.rmtree(data / "sequencer-0")
    (data / SIZE_FILE).unlink()
    before = sorted(data.iterdir())
    start(data, groups=5)
    assert sorted(data.iterdir()) == before
    start(data, groups=2, blocks_of=sample)
    assert (read_stored_size(data).size.groups, read_stored_size(data).overrides) == (2, {})
