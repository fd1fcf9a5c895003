"""When the log is compacted, and what it keeps."""

import pytest
from msgspec.structs import replace

from flashblocks.raft import compaction
from flashblocks.raft.compaction import CompactionPolicy
from flashblocks.raft.settings import RaftSettings
from tests.raft.journals import open_journal
from tests.raft.snapshot_stores import machine_with_blocks

SMALL = machine_with_blocks(1, bytes(1000)).state
LARGE = machine_with_blocks(3, bytes(10_000)).state
"""As large as 30 entries."""


@pytest.fixture
def make_policy(tmp_path, monkeypatch):
    """Return a function that creates the policy of a log whose entries 11 to 110 have 1,000 bytes each."""
    monkeypatch.setattr(compaction, "SMALL_STATE_BYTES", 5000)
    log = open_journal(tmp_path, 1_000_000)
    for index in range(11, 111):
        log.add(bytes(1000), index, 1)
    fields = {"peers": {"a": "a:1"}, "password": bytes(32), "genesis_number": 0, "genesis_hash": bytes(32)}
    settings = RaftSettings(node_id="a", data_dir=tmp_path, compaction_entries=99, trailing_entries=5, **fields)
    yield lambda **changes: CompactionPolicy(replace(settings, **changes), log)
    log._destroy()


@pytest.mark.parametrize(
    ("state", "snapshot_index", "changes", "is_due"),
    [
        (SMALL, 100, {}, True),
        (SMALL, 110, {}, False),
        (SMALL, 0, {"compaction_entries": 100}, False),
        (SMALL, 0, {"compaction_entries": 100, "compaction_bytes": 99_999, "trailing_bytes_max": 1}, True),
        (LARGE, 80, {}, False),
        (LARGE, 79, {}, True),
    ],
)
def test_snapshot_is_due_after_as_many_bytes_as_it_has(make_policy, state, snapshot_index, changes, is_due):
    assert make_policy(**changes).is_due(state, 110, snapshot_index) == is_due


@pytest.mark.parametrize(
    ("state", "needed_index", "changes", "first_index"),
    [
        (SMALL, 110, {"trailing_entries": 20}, 80),
        (SMALL, 110, {"trailing_entries": 20, "trailing_bytes_max": 5_500}, 95),
        (SMALL, 110, {"trailing_entries": 98}, 11),
        (SMALL, 20, {}, 95),
        (LARGE, 110, {}, 80),
        (LARGE, 50, {}, 50),
        (LARGE, 20, {}, 40),
    ],
)
def test_log_keeps_a_bounded_tail_and_what_a_follower_needs(make_policy, state, needed_index, changes, first_index):
    policy = make_policy(**changes)
    assert policy.is_due(state, 101, 0)
    assert policy.first_index_to_keep(101, needed_index) == first_index
