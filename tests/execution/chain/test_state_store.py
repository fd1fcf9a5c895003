"""A stored chain behaves like the in-memory trie, through random writes, deletions, reorgs, restarts and failures."""

import gc
import subprocess
import sys
import weakref
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import checkpoints, pruning, state_store
from flashblocks.execution.chain.database import ACCOUNT_NODES, DATABASE_FILE, STORAGE_NODES, Database
from flashblocks.execution.chain.store import StoreFull
from flashblocks.execution.errors import MissingState
from flashblocks.execution.state import trie
from tests.execution.chain.state_model import (
    REACH_BLOCKS,
    Model,
    content,
    small_limits,  # noqa: F401
)

MODES = {
    "full": {},
    "archive": {"archive": True},
    "forked": {"archive": True, "forked": True},
    "pruned": {"keep_blocks": 10},
    "pruned archive": {"archive": True, "keep_blocks": 20},
}


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 4))])
def test_random_histories_match_the_in_memory_trie(tmp_path: Path, mode, seed):
    model = Model(tmp_path, seed, **MODES[mode])
    rng = model.rng
    highest = 0
    for _ in range(200 if seed else 30):
        model.extend(rng.randrange(4))
        head = model.chain.head.number
        highest = max(highest, head)
        oldest = model.chain.oldest_state_number()
        assert oldest <= (max(0, highest - REACH_BLOCKS) if mode == "pruned" else model.chain.earliest_number)
        model.check(oldest)
        model.check(rng.randint(oldest, head))
        action = rng.random()
        if action < 0.15:
            model.rewind(rng.randint(oldest if action < 0.05 else max(oldest, head - 5), head))
        if rng.random() < 0.1:
            model.reopen()
        assert content(model.chain.head.state) == content(model.expected[-1][1])
    model.storage.close()


@pytest.mark.parametrize("mode", ["full", "pruned"])
def test_a_recent_checkpoint_remains_at_the_finalized_block(tmp_path: Path, monkeypatch, mode):
    monkeypatch.setattr(checkpoints, "RECENT_CHECKPOINTS_MAX", 4)
    model = Model(tmp_path, **MODES[mode])
    model.extend(20)
    model.chain.set_head(model.chain.head.hash, finalized=model.expected[18][0])
    model.extend(40)
    recent = model.storage.files.manifest.recent
    assert 12 < recent[0].number <= 18 and len(recent) <= 5
    assert model.chain.oldest_state_number() == (recent[0].number if mode == "pruned" else 0)
    model.rewind(18)
    model.reopen()
    model.extend(12)
    model.reopen()
    model.check(30)
    model.storage.close()


def test_checkpoints_expire_beyond_the_deepest_rewind_without_finality(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("flashblocks.execution.chain.persistence.REWIND_BLOCKS_MAX", 15)
    model = Model(tmp_path)
    model.storage.has_peers = True
    model.extend(40)
    assert 15 < model.storage.files.manifest.recent[0].number <= 25
    model.storage.close()


def test_database_holds_exactly_the_nodes_of_its_checkpoints(tmp_path: Path):
    model = Model(tmp_path, keep_blocks=10, archive=True)
    model.extend(60)
    files = model.storage.files
    files.states.delete_stale(files.manifest.recent[0].version, lambda: None)
    needed = set()
    for block_hash, state, _ in model.expected:
        if files.recent_checkpoint(block_hash) or files.retained_checkpoint(block_hash):
            tries = {STORAGE_NODES + bytes.fromhex(key): account.storage for key, account in trie.items(state.node)}
            for table, root in {ACCOUNT_NODES: state.node, **tries}.items():
                nodes = trie.changed_nodes(None, root)
                needed.update(state_store.node_key(table, path, node.ref) for path, _, node in nodes)
    stored = {key for table in (ACCOUNT_NODES, STORAGE_NODES) for key, _ in files.database.scan(table)}
    assert needed <= stored
    assert len(stored) < 1.05 * len(needed)  # a node that came back may outlive its checkpoints for a while
    model.storage.close()


def test_pruning_levels_off_and_keeps_the_requested_blocks(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(pruning, "BLOCK_HASH_WINDOW_BLOCKS", 4)
    model = Model(tmp_path, keep_blocks=10)
    sizes = []
    for _ in range(2):
        model.extend(60)
        rows = model.row_counts()
        sizes.append((sum(path.stat().st_size for path in tmp_path.glob("*.log")), rows[b"b"], rows[b"c"], rows[b"t"]))
    assert all(later < 1.4 * earlier for earlier, later in zip(*sizes, strict=True))
    model.reopen()
    earliest = model.chain.earliest_number
    assert 100 < earliest <= 110
    assert [model.chain.by_number(number) is not None for number in (0, 1, earliest - 1, earliest)] == [1, 0, 0, 1]
    assert model.chain.ancestor_hashes(model.chain.head.hash)(earliest - 4) == model.expected[earliest - 4][0]
    model.storage.close()


def test_state_that_outlives_its_checkpoint_is_missing_but_not_damage(tmp_path: Path):
    model = Model(tmp_path)
    model.extend(6)
    model.reopen()
    old = model.storage.files.states.newest
    model.extend(20)
    with pytest.raises(MissingState, match="has been pruned"):
        content(old)
    model.extend()
    model.storage.close()


def test_store_that_is_dropped_without_closing_is_freed_although_its_states_remain(tmp_path: Path, monkeypatch):
    monkeypatch.setattr(state_store, "NODE_CACHE_BYTES_MAX", 1 << 20)
    model = Model(tmp_path)
    model.extend(6)
    model.reopen()
    state = model.storage.files.states.newest
    content(state)  # which fills the cache
    store = weakref.ref(model.storage.files.states)
    model.storage.store.close()
    del model
    gc.collect()
    assert store() is None
    with pytest.raises(MissingState, match="its store has been closed"):
        content(state)


@pytest.mark.parametrize(("state_bytes_max", "states"), [(1 << 20, REACH_BLOCKS), (0, 1)])
def test_blocks_that_rewinds_discard_leave_memory_and_can_return(tmp_path: Path, monkeypatch, state_bytes_max, states):
    monkeypatch.setattr(chain_module, "STATE_BYTES_MAX", state_bytes_max)
    model = Model(tmp_path)
    model.storage.is_suspended = True  # a checkpoint would release the states too
    discarded = []
    for _ in range(3 * REACH_BLOCKS):
        model.extend()
        discarded.append(model.expected[-1])
        model.rewind(0)
    in_memory = [block for block_hash, *_ in discarded if (block := model.chain.block_in_memory(block_hash))]
    assert len(in_memory) == REACH_BLOCKS
    assert sum(block.state is not None for block in in_memory) == states
    block_hash, state, _ = discarded[0]
    model.chain.set_head(block_hash)
    assert content(model.chain.head.state) == content(state)
    model.storage.close()


class Killed(BaseException):
    """Stands for SIGKILL before a database transaction. LMDB makes the transaction itself atomic."""


def fail_write(monkeypatch, nth, error):
    """Make the database's `nth` next write raise `error`."""
    write = Database.write
    calls = count()

    def failing(self, *args, **options):
        if next(calls) == nth:
            raise error
        write(self, *args, **options)

    monkeypatch.setattr(Database, "write", failing)


@pytest.mark.extended
@pytest.mark.parametrize("error", [Killed, StoreFull])
def test_failure_at_every_write_of_a_checkpoint_or_pruning_loses_nothing(tmp_path: Path, monkeypatch, error):
    model = Model(tmp_path, keep_blocks=10, archive=True)
    model.extend(25)
    errors = []
    for nth in range(12):
        model.storage.on_error = errors.append
        with monkeypatch.context() as patched:
            fail_write(patched, nth, error)
            try:
                model.extend(6)
            except Killed as killed:
                errors.append(killed)
                model.reopen()
        model.check(model.chain.earliest_number)
        model.check(model.chain.head.number)
    assert len(errors) == 12
    model.storage.close()


def test_migration_resumes_after_a_kill_at_any_write(tmp_path: Path, monkeypatch):
    model = Model(tmp_path, archive=True)
    model.extend(20)
    model.rewind(15)
    model.extend(15)
    model.storage.close()
    for name in (DATABASE_FILE, "FORMAT"):
        (tmp_path / name).unlink()
    (tmp_path / "snapshot-000000000512.bin").touch()
    for kills in count():  # each attempt gets one write further than the last, so it must keep earlier progress
        with monkeypatch.context() as patched, suppress(Killed):
            fail_write(patched, kills, Killed)
            model.open()
            break
    assert 4 < kills < 12
    for number in range(0, 31, 3):
        model.check(number)
    assert (tmp_path / "FORMAT").read_text() == "4\n" and not list(tmp_path.glob("snapshot-*"))
    model.storage.close()


WRITER = """
import sys, time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from flashblocks.execution.chain.persistence import Background
from tests.execution.chain.state_model import Model
background = Background(ThreadPoolExecutor(1), lambda: time.sleep(0))
model = Model(Path(sys.argv[1]), int(sys.argv[2]), archive=True, keep_blocks=20, background=background)
while True:
    model.extend()
    print(model.chain.head.number, flush=True)
"""


@pytest.mark.release
def test_sigkill_during_background_checkpoints_and_pruning_loses_no_block(tmp_path: Path):
    reported = 0
    for seed in range(12):
        command = [sys.executable, "-c", WRITER, str(tmp_path), str(seed)]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[3]) as writer:
            lines = [writer.stdout.readline() for _ in range(40 + 7 * seed)]
            writer.kill()
            lines += writer.stdout.readlines()
        assert int(lines[0]) > reported
        reported = int([line for line in lines if line.endswith("\n")][-1])
    model = Model(tmp_path, archive=True)
    assert model.chain.head.number >= reported and model.chain.earliest_number > 0
    for number in (model.chain.earliest_number, model.chain.head.number):
        assert content(model.state_at(number))[0] == model.chain.by_number(number).header.state_root
    model.storage.close()
