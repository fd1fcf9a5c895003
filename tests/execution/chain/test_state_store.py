"""A stored chain behaves like the in-memory trie, through random writes, deletions, reorgs, restarts and failures."""

import random
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
from msgspec.structs import replace

from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import checkpoints, pruning, recovery, state_store
from flashblocks.execution.chain.database import ACCOUNT_NODES, DATABASE_FILE, STORAGE_NODES, Database
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoreFull
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.header import Block
from flashblocks.execution.primitives.transaction import decode_transaction, encode_deposit
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.fork_markers import FORK_KEY, unfetched_storage
from flashblocks.execution.state.world import Account, WorldState, slot_value

SPEC, DEFAULT_BLOCK, _ = load_genesis(default_genesis())
REACH_BLOCKS = 6
# Keys with long common prefixes give extensions and embedded nodes, which hashed keys rarely do.
KEYS = [(a + b * 3 + c).ljust(63, "0") + d for a in "01f" for b in "0a" for c in "12" for d in "019"]


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(chain_module, "STATES_IN_MEMORY_MAX", REACH_BLOCKS)
    monkeypatch.setattr(chain_module, "BLOCKS_IN_MEMORY_MAX", REACH_BLOCKS + 2)
    monkeypatch.setattr(chain_module, "STATE_BYTES_MAX", 0)
    monkeypatch.setattr("flashblocks.execution.chain.persistence.BLOCKS_IN_MEMORY_MAX", 1)
    monkeypatch.setattr(checkpoints, "RECENT_BLOCKS_MIN", REACH_BLOCKS + 1)
    monkeypatch.setattr(checkpoints, "RETAIN_EVERY_BLOCKS", 9)
    monkeypatch.setattr(recovery, "RETAIN_EVERY_BLOCKS", 9)
    monkeypatch.setattr(recovery, "INDEX_ENTRIES_MAX", 20)
    monkeypatch.setattr(state_store, "NODE_CACHE_BYTES_MAX", 0)
    monkeypatch.setattr(state_store, "WRITE_ROWS_MAX", 50)
    monkeypatch.setattr("flashblocks.execution.state.world.APPLIED_ACCOUNTS_MAX", 3)
    monkeypatch.setattr(pruning, "SEGMENT_SIZE_BYTES_MIN", 2_000)
    monkeypatch.setattr("flashblocks.execution.chain.store.DELTA_RUN_BLOCKS_MAX", 4)


def content(state):
    """Return every value of a state, and a proof."""
    accounts = {
        key: (a.nonce, a.balance, a.code.raw, [(slot, slot_value(value)) for slot, value in trie.items(a.storage)])
        for key, a in trie.items(state.node)
    }
    return state.root, state.is_forked, accounts, trie.proof(state.node, KEYS[0])


def changed(state, seed):
    """Return the state after random writes. There are few values, so that nodes come back after they were replaced."""
    rng = random.Random(seed)
    accounts = {}
    for key in rng.sample(KEYS[::3], rng.randrange(4)):
        old = trie.get(state.node, key)
        if rng.random() < 0.15 and not state.is_forked:
            accounts[key] = None
            continue
        storage = old.storage if old else unfetched_storage(b"\1" * 20) if state.is_forked else None
        slots = {slot: rng.choice((0, 0, 1, 2**200)) for slot in rng.sample(KEYS, rng.randrange(6))}
        code = rng.choice((NO_CODE, Code.from_bytes(b"\x5b"), Code.from_bytes(rng.randbytes(8))))
        accounts[key] = Account(1, rng.randrange(2), code, state.write_slots(storage, slots))
    return state.with_accounts(accounts)


class Model:
    """A stored chain, and the expected state and transaction of each of its canonical blocks."""

    def __init__(self, directory, seed=0, *, forked=False, **options):
        self.rng = random.Random(seed)
        self.directory = directory
        self.options = options
        marker = Account(1, 0, NO_CODE, unfetched_storage(bytes([1] * 20)) if forked else None)
        first = WorldState().with_accounts({FORK_KEY if forked else KEYS[1]: marker})
        self.genesis = Block(replace(DEFAULT_BLOCK.header, state_root=first.root), ())
        self.expected = [(self.genesis.hash, first, None)]
        self.open()

    def open(self):
        self.storage = ChainPersistence(ChainStore(self.directory), checkpoint_every_blocks=3, **self.options)
        try:
            self.chain = self.storage.open(SPEC, self.genesis, self.expected[0][1])
        except BaseException:
            self.storage.close()
            raise

    def reopen(self):
        self.storage.close()
        self.open()
        assert self.chain.head.hash == self.expected[-1][0]

    def extend(self, blocks=1):
        for _ in range(blocks):
            seed = self.rng.randbytes(32)
            head = self.chain.head
            state = changed(head.state, seed)
            header = replace(
                head.header, number=head.number + 1, parent_hash=head.hash, state_root=state.root, prev_randao=seed
            )
            raw = encode_deposit(source_hash=seed, sender=bytes(20), to=None, mint=0, value=0, gas_limit=1, data=b"")
            tx = decode_transaction(raw)
            self.chain.set_head(self.chain.insert(header, [tx], [], state).hash, finalized=self.chain.finalized_hash)
            self.expected.append((header.hash, changed(self.expected[-1][1], seed), tx.hash))
            self.storage.maintain(self.chain)

    def state_at(self, number):
        steps = self.storage.historical_states.rewind_steps(self.chain, self.chain.by_number(number))
        return run_to_completion(steps)

    def rewind(self, number):
        self.chain.restore_state(self.chain.by_number(number), self.state_at(number))
        self.chain.set_head(self.expected[number][0])
        del self.expected[number + 1 :]

    def check(self, number):
        block_hash, state, tx_hash = self.expected[number]
        assert self.chain.by_number(number).hash == block_hash
        assert tx_hash is None or self.chain.find_transaction(tx_hash)[0].hash == block_hash
        assert content(self.state_at(number)) == content(state)

    def row_counts(self):
        return Counter(key[:1] for key, _ in self.storage.files.database.scan(b""))


MODES = {
    "full": {},
    "archive": {"archive": True},
    "forked": {"archive": True, "forked": True},
    "pruned": {"keep_blocks": 10},
    "pruned archive": {"archive": True, "keep_blocks": 20},
}


@pytest.mark.extended
@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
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
from tests.execution.chain.test_state_store import Model
background = Background(ThreadPoolExecutor(1), lambda: time.sleep(0))
model = Model(Path(sys.argv[1]), int(sys.argv[2]), archive=True, keep_blocks=20, background=background)
while True:
    model.extend()
    print(model.chain.head.number, flush=True)
"""


@pytest.mark.long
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
