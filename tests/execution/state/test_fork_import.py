"""A state that is imported lazily from a forked chain gives the same results as that chain's full state."""

import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.errors import InvalidTransaction, StateNotFetched
from flashblocks.execution.evm.assembler import assemble
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.replay import WitnessBlockHashes, load_fixture
from flashblocks.execution.rpc.tracers.options import TracerFactory
from flashblocks.execution.rpc.tracers.reexecution import trace_block
from flashblocks.execution.rpc.tracers.size_budget import TraceSizeBudget
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.fork_import import (
    FetchedAccount,
    FetchedState,
    decode_import_deposit,
    encode_import_deposit,
    is_import_deposit,
    with_fetched_state,
)
from flashblocks.execution.state.fork_markers import FORK_ADDRESS, FORK_KEY, unfetched_storage
from flashblocks.execution.state.world import Account, StateDiff, WorldState
from flashblocks.fork.genesis import SYSTEM_CONTRACTS
from flashblocks.wire.hexadecimal import data
from tests.execution.traces import DIFF, PRESTATE, agreed_trace
from tests.execution.trie_database import trie_nodes

CONTRACT, HOLDER, ABSENT = (bytes((n,)) * 20 for n in (1, 2, 3))


def word(number: int) -> bytes:
    return number.to_bytes(32, "big")


def empty_fork_state() -> WorldState:
    return WorldState().with_accounts({FORK_KEY: Account(1, 0, Code.from_bytes(b""), unfetched_storage(FORK_ADDRESS))})


def fetch_from(state: WorldState, *missing: StateNotFetched) -> FetchedState:
    """Fetch the missing accounts and slots from `state`, which plays the live chain."""
    accounts = {}
    slots = {}
    for need in missing:
        if need.slot is None:
            account = state.account(need.address)
            accounts[need.address] = (
                FetchedAccount(0, b"", b"")
                if account is None
                else FetchedAccount(account.nonce, account.balance.to_bytes(32, "big").lstrip(b"\0"), account.code.raw)
            )
        else:
            value = state.storage(need.address, need.slot)
            slots.setdefault(need.address, {})[word(need.slot)] = word(value).lstrip(b"\0")
    return FetchedState(accounts, slots)


def execute_with_lazy_import(live: WorldState, start, transactions):
    """Execute transactions on an empty fork state, importing missing state from `live` whenever it is needed."""
    state = empty_fork_state()
    while True:  # the system calls need their state first
        try:
            block = start(state)
            break
        except StateNotFetched as need:
            state = with_fetched_state(state, fetch_from(live, need))
    block.is_dry_run = True
    for raw in transactions:
        tx = decode_transaction(raw)
        while True:
            before = block.state.world_state().root
            try:
                block.append(tx)
                break
            except StateNotFetched as need:
                assert block.state.world_state().root == before
                block.append(encode_import_deposit(fetch_from(live, need), b""))
    return block


def test_recorded_blocks_give_same_results_with_lazy_import(block_vectors: list[Path]):
    """Replay real transactions on an empty fork state, and compare status, gas, logs and every written value."""
    for path in block_vectors[:2]:
        fixture = load_fixture(path)
        live = WorldState.from_witness(fixture.parent.state_root, fixture.witness)

        def start(state: WorldState, fixture=fixture) -> OpenBlock:
            ancestors = WitnessBlockHashes(fixture.parent, fixture.witness)
            return OpenBlock.start(fixture.spec, fixture.parent, state, fixture.attributes, block_hashes=ancestors)

        reference = start(live)
        for raw in fixture.attributes.transactions:
            reference.append(raw)
        assert reference.assemble().header.hash == fixture.expected_hash
        parts = execute_with_lazy_import(live, start, fixture.attributes.transactions)
        matching = [
            receipt for receipt in parts.receipts if receipt.tx_hash in {each.tx_hash for each in reference.receipts}
        ]
        for actual, expected in zip(matching, reference.receipts, strict=True):
            assert (actual.status, actual.gas_used, actual.logs) == (expected.status, expected.gas_used, expected.logs)
        assert reference.state.touched_addresses() - {FORK_ADDRESS} <= parts.state.touched_addresses()
        for address in reference.state.touched_addresses():
            assert parts.state.record(address) == reference.state.record(address)
        for address, slots in reference.state.storage.items():
            for slot, value in slots.items():
                assert parts.state.get_storage(address, slot) == value


def test_lazy_import_handles_history_delegations_and_cleared_slots(new_chain: Any):
    """Cover a contract that reads old block hashes, a delegation target, and a contract that clears its slots."""
    history = assemble("""
        number 3 swap1 sub blockhash push0 sstore
        number 2 swap1 sub push0 mstore 32 32 32 push0 0x0000f90827f1c53a10cb7a02335b175320002935 gas staticcall pop
        32 mload 1 sstore stop
    """)
    clears = assemble("push0 5 sstore 7 6 sstore push0 6 sstore 5 sload 8 sstore stop")
    delegated = TEST_ACCOUNTS[5].address
    slots = trie.update(None, {hashed_slot(5): 9, hashed_slot(8): 4})
    chain = new_chain(
        {
            CONTRACT: Account(1, 0, Code.from_bytes(history), None),
            HOLDER: Account(1, 0, Code.from_bytes(clears), slots),
            delegated: Account(3, 10**18, Code.from_bytes(b"\xef\x01\x00" + HOLDER), slots),
        }
    )
    hashes = {}
    for _ in range(4):
        chain.advance(chain.open().assemble())
        hashes[chain.head.number] = chain.head.hash
    calls = [chain.send(0, to, gas_limit=300_000) for to in (CONTRACT, HOLDER, delegated)]
    attributes = chain.attributes()
    reference = OpenBlock.start(chain.spec, chain.head, chain.state, attributes, block_hashes=hashes)
    for raw in (chain.l1_deposit(), *calls):
        assert reference.append(raw).status
    parts = execute_with_lazy_import(
        chain.state,
        lambda state: OpenBlock.start(chain.spec, chain.head, state, attributes),
        [chain.l1_deposit(), *calls],
    )
    assert reference.state.get_storage(CONTRACT, 0) and reference.state.get_storage(CONTRACT, 1)
    for address in (CONTRACT, HOLDER, delegated):
        for slot, value in reference.state.storage[address].items():
            assert parts.state.get_storage(address, slot) == value
    first = parts.state.world_state()
    assert first.storage(HOLDER, 5) == first.storage(HOLDER, 6) == first.storage(delegated, 8) == 0


def test_unfetched_state_raises_and_absent_state_is_remembered():
    state = empty_fork_state()
    with pytest.raises(StateNotFetched) as need:
        state.account(CONTRACT)
    assert (need.value.address, need.value.slot) == (CONTRACT, None)
    fetched = FetchedState({CONTRACT: FetchedAccount(1, b"\x07", b"\x60\x00"), ABSENT: FetchedAccount(0, b"", b"")})
    state = with_fetched_state(state, fetched)
    assert state.balance(CONTRACT) == 7
    assert state.account(ABSENT) is None
    with pytest.raises(StateNotFetched) as need:
        state.storage(CONTRACT, 5)
    assert (need.value.address, need.value.slot) == (CONTRACT, 5)
    state = with_fetched_state(state, FetchedState({}, {CONTRACT: {word(5): b"", word(6): b"\x09"}}))
    assert [state.storage(CONTRACT, slot) for slot in (5, 6)] == [0, 9]
    # A later import never overwrites a value that was already imported.
    again = with_fetched_state(
        state, FetchedState({CONTRACT: FetchedAccount(9, b"", b"")}, {CONTRACT: {word(6): b"\x01"}})
    )
    assert again.root == state.root
    assert not fetched.missing_in(state)


def test_forked_block_replays_from_witness(new_chain: Any):
    """Imported state, a nonexistent account and a cleared slot all give the same root from a witness."""
    chain = new_chain(
        {
            CONTRACT: Account(
                1, 0, Code.from_bytes(assemble("push0 5 sstore stop")), trie.update(None, {hashed_slot(5): 9})
            )
        }
    )
    calls = [chain.send(0, CONTRACT, gas_limit=100_000), chain.send(0, ABSENT, value=1), chain.send(0, HOLDER)]

    def start(state: WorldState) -> OpenBlock:
        return OpenBlock.start(chain.spec, chain.head, state, chain.attributes())

    built = execute_with_lazy_import(chain.state, start, [chain.l1_deposit(), *calls])
    before = with_fetched_state(empty_fork_state(), fetch_from(chain.state, *map(StateNotFetched, SYSTEM_CONTRACTS)))
    witnessed = WorldState.from_witness(before.root, trie_nodes(before))
    blocks = [start(state) for state in (before, witnessed)]
    for block in blocks:
        for raw in built.transactions:
            block.append(raw)
    assert blocks[0].assemble().header == blocks[1].assemble().header


def test_engines_trace_a_forked_block_alike(new_chain: Any):
    """The last deposit needs a slot that is not imported, so it fails there, and has the prestate up to that slot."""
    code = Code.from_bytes(assemble("push0 5 sstore calldatasize sload"))
    chain = new_chain({CONTRACT: Account(1, 0, code, trie.update(None, {hashed_slot(5): 9}))})

    def start(state: WorldState) -> OpenBlock:
        return OpenBlock.start(chain.spec, chain.head, state, chain.attributes())

    built = execute_with_lazy_import(
        chain.state, start, [chain.l1_deposit(), chain.send(0, CONTRACT, gas_limit=90_000)]
    )
    before = with_fetched_state(empty_fork_state(), fetch_from(chain.state, *map(StateNotFetched, SYSTEM_CONTRACTS)))
    unfetched = chain.deposit(TEST_ACCOUNTS[0].address, CONTRACT, data=b"\1")

    def run(create_tracer: TracerFactory, budget: TraceSizeBudget) -> Any:
        transactions = [decode_transaction(raw) for raw in (*built.transactions, unfetched)]
        block = start(before)
        traces = []
        for tx in transactions:
            if is_import_deposit(tx):
                block.append(tx)
            else:
                traces += trace_block(block, [tx], create_tracer, budget, deadline=1, clock=lambda: 0)
        return traces

    *_, sent, deposited = json.loads(agreed_trace(run, PRESTATE))
    assert sent[data(CONTRACT)]["storage"] == {data(word(5)): data(word(9)), data(word(0)): data(word(0))}
    assert deposited[data(CONTRACT)]["storage"] == {data(word(5)): data(word(0))}
    agreed_trace(run, DIFF)


def test_diff_preserves_zeroed_slots_and_removed_accounts():
    parts = FetchedState({CONTRACT: FetchedAccount(1, b"", b"\x00")}, {CONTRACT: {word(5): b"\x09"}})
    state = with_fetched_state(empty_fork_state(), parts)
    account = state.account(CONTRACT)
    emptied = account.with_storage(state.write_slots(account.storage, {hashed_slot(5): 0}))
    after = state.with_accounts({hashed_address(CONTRACT): emptied, hashed_address(HOLDER): None})
    for copy in (
        state.apply_diff(StateDiff.from_bytes(after.diff(state).to_bytes())),
        WorldState().apply_diff(StateDiff.from_bytes(after.diff(WorldState()).to_bytes())),
    ):
        assert copy.root == after.root
        assert copy.is_forked
        assert copy.storage(CONTRACT, 5) == 0
        assert copy.account(HOLDER) is None
        with pytest.raises(StateNotFetched):
            copy.storage(CONTRACT, 6)


def test_split_and_encoding_preserve_fetched_state():
    slots = {CONTRACT: {word(n): word(n + 1).lstrip(b"\0") for n in range(100)}, HOLDER: {word(1): b"\x01"}}
    parts = FetchedState(
        {CONTRACT: FetchedAccount(1, b"", bytes(range(256)) * 9), ABSENT: FetchedAccount(0, b"", b"")}, slots
    )
    pieces = [
        decode_import_deposit(decode_transaction(encode_import_deposit(piece, b"1"))) for piece in parts.split(3_000)
    ]
    assert len(pieces) > 2
    state = empty_fork_state()
    for piece in pieces:
        state = with_fetched_state(state, piece)
    assert state.root == with_fetched_state(empty_fork_state(), parts).root


def test_rejects_malformed_import_deposit():
    for content in (b"", b"\xc0", msgspec.msgpack.encode([{b"short": [0, b"", b""]}, {}])):
        raw = encode_import_deposit(FetchedState(), b"")
        tx = decode_transaction(raw)
        tx.data = content
        with pytest.raises(InvalidTransaction):
            decode_import_deposit(tx)


def test_unforked_trie_stores_no_zero_values():
    storage = WorldState().write_slots(None, {hashed_slot(1): 0, hashed_slot(2): 5})
    assert [value for _, value in trie.items(storage)] == [5]
