"""A stored chain with random state changes, and a model of what the store must contain."""

import random
from collections import Counter

import pytest
from msgspec.structs import replace

from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain import chain as chain_module
from flashblocks.execution.chain import checkpoints, pruning, recovery, state_store
from flashblocks.execution.chain.flashblock_executor import run_to_completion
from flashblocks.execution.chain.persistence import ChainPersistence
from flashblocks.execution.chain.store import ChainStore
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
