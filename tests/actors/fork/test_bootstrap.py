"""Fork a recorded OP Sepolia block through endpoints with various limitations and failures."""

import asyncio
import contextlib
from pathlib import Path

import pytest

from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import next_base_fee
from flashblocks.execution.block.genesis import load_genesis
from flashblocks.execution.block.open_block import OpenBlock
from flashblocks.execution.errors import InvalidTransaction, StateNotFetched
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.execution.replay import load_fixture
from flashblocks.execution.state.code import NO_CODE
from flashblocks.execution.state.fork_markers import FORK_ADDRESS, FORK_KEY, unfetched_storage
from flashblocks.execution.state.world import Account, WorldState
from flashblocks.fork.requests import StateKey
from flashblocks.fork.state_cache import AccessRecorder
from tests.execution.conftest import block_vectors  # noqa: F401
from tests.fork.fake_endpoint import FakeEndpoint, fake_block_hash

NOW = 1_766_500_000


@pytest.fixture
def recorded(block_vectors: list[Path]):  # noqa: F811
    return load_fixture(block_vectors[0])


def options(chain: FakeEndpoint, directory: Path, **more) -> ForkOptions:
    return ForkOptions(urls=(chain.url,), directory=directory, **more)


async def test_genesis_inherits_rules_fees_and_l1_attributes(recorded, tmp_path: Path):
    async with FakeEndpoint.from_fixture(recorded) as live:
        forked = await prepare_fork(options(live, tmp_path), NOW)
        spec, block, state = load_genesis(forked.genesis)
        assert spec.chain_id == 31_337
        assert Path(forked.file.directory).parent == tmp_path / "11155420"
        assert (block.header.number, block.header.parent_hash) == (live.header.number + 1, live.header.hash)
        assert block.header.timestamp == NOW
        assert block.header.base_fee_per_gas == next_base_fee(recorded.spec, live.header)
        assert state.is_forked
        assert forked.genesis["l1"]["number"] == live.l1.number
        assert forked.requests <= 6
        # An offline fork sends no request, even though the endpoint is available.
        requests_before = live.requests
        again = await prepare_fork(options(live, tmp_path, offline=True), NOW)
        assert live.requests == requests_before
        assert again.genesis == forked.genesis


async def test_fetches_ancestor_hashes_of_pre_isthmus_chain(recorded, tmp_path: Path):
    """A pre-Isthmus chain does not store its block hashes, so they are fetched once for BLOCKHASH."""
    assert recorded.parent.requests_hash is None
    async with FakeEndpoint.from_fixture(recorded) as live:
        forks = [await prepare_fork(options(live, tmp_path, offline=offline), NOW) for offline in (False, True)]
        _, genesis, state = load_genesis(forks[0].genesis)
        assert forks[1].genesis == forks[0].genesis
        block = OpenBlock.from_header(recorded.spec, genesis.header, genesis.header, state)
        block.state.block_number = genesis.header.number + 1
        newest = live.header.number
        found = [block.state.get_ancestor_hash(number) for number in (newest, newest - 1, newest - 2, newest - 254)]
        assert found == [
            live.header.hash,
            live.header.parent_hash,
            fake_block_hash(newest - 2),
            fake_block_hash(newest - 254),
        ]


async def test_endpoint_without_batches_or_block_hashes_gives_the_same_genesis(recorded, tmp_path: Path):
    """Without batches and block hashes it takes more requests, but gives the same genesis."""
    async with FakeEndpoint.from_fixture(recorded) as live:
        usual = await prepare_fork(options(live, tmp_path / "a"), NOW)
        live.batch_max = 0
        live.supports_block_hash = False
        plain = await prepare_fork(options(live, tmp_path / "b"), NOW)
        assert plain.genesis == usual.genesis


async def test_fails_over_to_another_endpoint(recorded, tmp_path: Path):
    async with FakeEndpoint.from_fixture(recorded) as broken, FakeEndpoint.from_fixture(recorded) as live:
        broken.error_for = lambda method: (-32000, "state is pruned") if method == "eth_getBalance" else None
        wanted = ForkOptions(urls=(broken.url, live.url), directory=tmp_path)
        assert (await prepare_fork(wanted, NOW)).block.hash == live.header.hash


async def test_concurrent_and_repeated_reads_send_one_request(recorded, tmp_path: Path):
    """A second process finds on disk what the first fetched, and concurrent identical reads share one request."""
    async with FakeEndpoint.from_fixture(recorded) as live:
        file = (await prepare_fork(options(live, tmp_path), NOW)).file
        one = ForkReader(file)
        other = ForkReader(file)
        account = bytes(range(20))
        with pytest.raises(StateNotFetched):
            one.cache.account(account)
        requests_before = live.requests
        await asyncio.gather(*(one.read([StateKey(account), StateKey(account, 7)]) for _ in range(5)))
        await other.read([StateKey(account), StateKey(account, 7)])
        assert live.requests == requests_before + 1
        assert other.cache.account(account) is None and other.cache.slot(account, 7) == 0
        await one.close()
        await other.close()


async def test_overrides_chain_id_and_replaces_test_accounts_that_have_code(recorded, tmp_path: Path):
    """On many live chains anvil's accounts are delegated to sweepers, so new accounts are funded instead."""
    taken = TEST_ACCOUNTS[0].address
    fresh = b"\x99" * 20
    async with FakeEndpoint.from_fixture(recorded) as live:
        live.codes[taken] = b"\xef\x01\x00" + b"\x66" * 20
        forked = await prepare_fork(options(live, tmp_path, chain_id=7357), NOW, [fresh])
    spec, _, state = load_genesis(forked.genesis)
    assert spec.chain_id == 7357
    assert taken not in forked.usable_accounts and len(forked.usable_accounts) == 9
    assert state.balance(fresh) == state.balance(TEST_ACCOUNTS[1].address) == 10_000 * 10**18
    assert state.balance(taken) < 10_000 * 10**18


async def test_recorded_transactions_give_the_same_results_on_fetched_state(recorded, tmp_path: Path):
    """The state is discovered by dry runs and fetched, and the receipts match those of the real chain."""
    state = WorldState.from_witness(recorded.parent.state_root, recorded.witness)
    real = OpenBlock.start(recorded.spec, recorded.parent, state, recorded.attributes)
    transactions = [decode_transaction(raw) for raw in recorded.attributes.transactions]
    receipts = [real.append(tx) for tx in transactions]
    async with FakeEndpoint.from_fixture(recorded) as live:
        reader = ForkReader((await prepare_fork(options(live, tmp_path), NOW)).file)
        local_state = WorldState().with_accounts({FORK_KEY: Account(1, 0, NO_CODE, unfetched_storage(FORK_ADDRESS))})
        for _ in range(200):
            recorder = AccessRecorder(reader.cache)
            block = OpenBlock.start(
                recorded.spec, recorded.parent, local_state.with_fork_source(recorder), recorded.attributes
            )
            block.is_dry_run = True
            found = []
            for tx in transactions:
                with contextlib.suppress(InvalidTransaction):
                    found.append(block.append(tx))
            if not recorder.missing:
                break
            await reader.read(recorder.missing)
        await reader.close()
    assert [(one.status, one.gas_used, one.logs) for one in found] == [
        (one.status, one.gas_used, one.logs) for one in receipts
    ]
    for address in real.state.touched_addresses():
        assert block.state.record(address) == real.state.record(address)
