"""Transactions and calls whose fork state is hard to discover: long lists, and slots that change with every block."""

import asyncio
from itertools import count, pairwise
from typing import Any

import pytest

from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.execution.fork import prefetch
from flashblocks.actors.execution.rpc import calls
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.rpc_node.anvil import deposit_injector
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot, keccak256
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.state.code import Code
from flashblocks.execution.state.world import Account
from flashblocks.fork.dry_run import DryRunBlock
from flashblocks.wire.base_time import BASE_TIME_PREDEPLOY
from flashblocks.wire.hexadecimal import data
from tests.fork.exchange import BOB, address_of, live_exchange
from tests.fork.fake_endpoint import FakeEndpoint
from tests.fork.forked_chain import forked_cluster
from tests.fork.rpc_requests import COUNT_LIST, IMPERSONATED, SIGNER, send

pytestmark = pytest.mark.release

LIST_ENTRIES = 1_000
READ_TIME_MS = f"63{keccak256(b'timestampMs()')[:4].hex()}5f5260205f6004601c73{BASE_TIME_PREDEPLOY.hex()}5afa505f51"
SLOTS = {
    "milliseconds": READ_TIME_MS,
    "timestamp": "42",
    "number": "43",
    "block_hash": "6001430340",
    "counter": "5f54600101805f55",
}
"""Code that computes a slot. The contract then logs that slot's value, and writes to it."""
BLOCK_TIMES = pytest.mark.parametrize("block_time_s", [SINGLE_FLASHBLOCK_BLOCK_TIME_S, 2])


def deploy(live: FakeEndpoint, code: str, storage: dict[int, int]) -> str:
    """Add a contract to the live chain's state, and return its address."""
    address = keccak256(f"{code}{live.state.root.hex()}".encode())[:20]
    slots = live.state.write_slots(None, {hashed_slot(slot): value for slot, value in storage.items()})
    account = Account(1, 0, Code.from_bytes(bytes.fromhex(code)), slots)
    live.state = live.state.with_accounts({hashed_address(address): account})
    return data(address)


def deploy_list(live: FakeEndpoint) -> str:
    keys = [0, *(int.from_bytes(keccak256(hex(entry).encode()), "big") for entry in range(LIST_ENTRIES))]
    return deploy(live, COUNT_LIST, dict(pairwise(keys)))


def deploy_writer(live: FakeEndpoint, slot: str, storage: dict[int, int] | None = None) -> str:
    return deploy(live, SLOTS[slot] + "80545f5260205fa060019055", storage or {})


def logged(receipt: dict[str, Any]) -> int:
    assert receipt["status"] == "0x1"
    return int(receipt["logs"][0]["data"], 16)


@BLOCK_TIMES
async def test_long_list_is_walked(block_time_s, tmp_path):
    live = live_exchange().live
    lists = [deploy_list(live) for _ in range(4)]
    async with live, forked_cluster(live, tmp_path, block_time_s=block_time_s) as user:
        assert await user.call_int("eth_call", {"to": lists[0]}, "latest") == LIST_ENTRIES
        gas = await user.call_int("eth_estimateGas", {"to": lists[1]})
        assert gas > 2_100 * LIST_ENTRIES
        assert logged(await send(user, SIGNER, lists[2], gas)) == LIST_ENTRIES
        assert logged(await send(user, IMPERSONATED, lists[3], gas)) == LIST_ENTRIES


@BLOCK_TIMES
async def test_slots_of_the_time_and_number_are_fetched_from_an_endpoint_slower_than_a_block(block_time_s, tmp_path):
    live = live_exchange().live
    by_number = deploy_writer(live, "number", {number: number + 7 for number in range(5_000)})
    by_time = deploy_writer(live, "timestamp")
    by_milliseconds = deploy_writer(live, "milliseconds")
    async with live, forked_cluster(live, tmp_path, block_time_s=block_time_s) as user:
        live.delay_s = 0.5
        for contract in (by_number, by_time):
            assert await user.call("eth_call", {"to": contract}, "pending") == "0x"
            assert await user.call_int("eth_estimateGas", {"to": contract}) > 21_000
        for sender in (SIGNER, IMPERSONATED):
            receipt = await send(user, sender, by_number)
            assert logged(receipt) == int(receipt["blockNumber"], 16) + 7
            assert (await send(user, sender, by_time))["status"] == "0x1"
            if block_time_s == SINGLE_FLASHBLOCK_BLOCK_TIME_S:
                assert logged(await send(user, sender, by_milliseconds)) == 0, "each block has its own slot"


async def test_transactions_that_move_each_others_slots_all_succeed(tmp_path, monkeypatch):
    monkeypatch.setattr(prefetch, "FUTILE_PREFETCHES_MAX", 4)
    live = live_exchange().live
    counter = deploy_writer(live, "counter", {slot: 100 + slot for slot in range(1, 20)})
    senders = [*(data(account.address) for account in TEST_ACCOUNTS), IMPERSONATED, data(b"\x67" * 20)]
    async with live, forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
        receipts = await asyncio.gather(*(send(user, sender, counter) for sender in senders))
    assert sorted(map(logged, receipts)) == list(range(101, 101 + len(senders)))


async def test_fetch_goes_on_in_a_newer_block_when_its_own_is_pruned(tmp_path, monkeypatch):
    def pruned_in_second_run(function):
        runs = count(1)

        def run(*arguments, **named):
            if next(runs) == 2:
                raise MissingState("pruned")
            return function(*arguments, **named)

        return run

    live = live_exchange().live
    contracts = [deploy_writer(live, "counter", {1: 7}) for _ in range(3)]
    async with live, forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
        monkeypatch.setattr(calls, "call", pruned_in_second_run(calls.call))
        assert await user.call("eth_call", {"to": contracts.pop()}) == "0x"
        for sender in (SIGNER, IMPERSONATED):
            monkeypatch.setattr(DryRunBlock, "run", pruned_in_second_run(DryRunBlock.run))
            assert logged(await send(user, sender, contracts.pop())) == 7


async def test_offline_fork_needs_no_guessed_keys(tmp_path, monkeypatch):
    """Under a rate limit nothing is fetched on a guess, so the cache has only what a run really needs."""
    exchange = live_exchange()
    options = {"block_time_s": SINGLE_FLASHBLOCK_BLOCK_TIME_S}
    token, balance_call = exchange.balance_of(1, address_of(BOB))
    async with exchange.live as live:
        for offline in (False, True):
            monkeypatch.setattr(ForkReader, "is_rate_limited", not offline)
            async with forked_cluster(live, tmp_path, offline=offline, **options) as user:
                assert await user.call_int("eth_call", {"to": token, "data": balance_call}) == 0
                assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"


async def test_impersonated_transaction_above_the_block_gas_limit_is_rejected(tmp_path):
    live = live_exchange().live
    async with live, forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
        with pytest.raises(RpcRejected, match="exceeds block gas limit"):
            await send(user, IMPERSONATED, SIGNER, live.header.gas_limit // 10 + 1)
        assert (await send(user, IMPERSONATED, SIGNER))["status"] == "0x1"


async def test_slot_of_the_parent_hash_is_fetched_within_its_block(tmp_path):
    live = live_exchange().live
    contract = deploy_writer(live, "block_hash")
    async with live, forked_cluster(live, tmp_path) as user:
        assert logged(await send(user, SIGNER, contract)) == 0


async def test_sender_is_told_if_a_transaction_cannot_be_served(tmp_path):
    live = live_exchange().live
    counter = deploy_writer(live, "counter")
    async with live, forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
        live.error_for = lambda method: (-32000, "missing trie node ab (path )")
        fees = {"max_fee_per_gas": 10**11, "max_priority_fee_per_gas": 10**5, "gas_limit": 200_000, "nonce": 0}
        fields = {"chain_id": await user.call_int("eth_chainId"), "to": bytes.fromhex(counter[2:]), **fees}
        raw = data(sign_transaction(TEST_ACCOUNTS[5].private_key, **fields))
        with pytest.raises(RpcRejected, match=r"could not be fetched.*archive"):
            await user.receipt(await user.call("eth_sendRawTransaction", raw))
        with pytest.raises(RpcRejected, match=r"could not be fetched.*archive"):
            await send(user, IMPERSONATED, counter)
        with pytest.raises(RpcRejected, match=r"could not be fetched.*archive"):
            await user.call("eth_sendRawTransactionSync", data(sign_transaction(b"\x01" * 32, **fields)))

        live.error_for = lambda method: None
        assert (await user.receipt(await user.call("eth_sendRawTransaction", raw)))["status"] == "0x1"


async def test_sender_is_told_if_its_slots_change_faster_than_they_are_fetched(tmp_path, monkeypatch):
    monkeypatch.setattr(prefetch, "FUTILE_PREFETCHES_MAX", 3)
    monkeypatch.setattr(deposit_injector, "FORK_TRIES_MAX", 2)
    live = live_exchange().live
    contract = deploy_writer(live, "block_hash")
    async with live, forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
        live.delay_s = 1.5
        for sender in (SIGNER, IMPERSONATED):
            with pytest.raises(RpcRejected, match="other slots in every block"):
                await send(user, sender, contract)
        assert (await send(user, SIGNER, IMPERSONATED))["status"] == "0x1", "the nonce is free again"
