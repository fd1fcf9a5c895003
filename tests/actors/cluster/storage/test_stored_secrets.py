"""The secrets' files keep hosts compatible wherever a rotation stops."""

from itertools import pairwise, permutations

import pytest

from flashblocks.actors.cluster.storage import stored_secrets
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch
from flashblocks.actors.cluster.storage.stored_secrets import StoredSecret, merge_secrets, read_secrets, write_secrets
from flashblocks.wire import durable

NAME = "jwt.hex"
STEPS = [
    StoredSecret(b"a"),
    StoredSecret(b"a", next=b"b"),
    StoredSecret(b"b", previous=b"a"),
    StoredSecret(b"b"),
    StoredSecret(b"b", next=b"c"),
]


@pytest.mark.parametrize(("before", "after"), list(pairwise(STEPS)))
def test_host_is_compatible_with_both_phases_after_every_single_write(tmp_path, monkeypatch, before, after):
    write_secrets(tmp_path, before.to_files(NAME))
    seen = []
    for module in (stored_secrets, durable):
        monkeypatch.setattr(module, "sync_directory", lambda _: seen.append(read_secrets(tmp_path)))
    write_secrets(tmp_path, after.to_files(NAME))
    assert seen[-1] == after.to_files(NAME)
    for files in seen:
        assert StoredSecret.from_files(files, NAME) in (before, after)
        for other in (before, after):
            assert other.current in files.values()
            assert files[NAME] in other
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}


@pytest.mark.parametrize(("earlier", "later"), [*pairwise(STEPS), (STEPS[2], STEPS[4])])
def test_hosts_in_different_phases_merge_to_the_later_one(earlier, later):
    for hosts in permutations([earlier.to_files(NAME), later.to_files(NAME), {}]):
        assert merge_secrets(hosts) == later.to_files(NAME)


def test_host_that_missed_a_whole_rotation_is_a_conflict():
    with pytest.raises(ChainMismatch, match="missed a rotation"):
        merge_secrets([STEPS[0].to_files(NAME), STEPS[3].to_files(NAME)])
