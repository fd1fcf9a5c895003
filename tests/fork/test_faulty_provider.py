"""A workload gets the same answers through a provider with every limit and error as through a perfect one.

The seed chooses the provider's limits and which calls fail.
"""

import asyncio
import random
import time
from itertools import pairwise
from typing import Any

import aiohttp
import pytest

from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.actors.fork.reader import ForkReader
from flashblocks.fork.requests import ACCOUNT_METHODS, SLOT_METHOD, StateKey
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import RpcError
from tests.actors.fork import mock_provider as mock
from tests.fork.forked_chain import Endpoint, User, forked_cluster
from tests.fork.in_process_cluster import eventually, in_process_cluster
from tests.fork.rpc_requests import (
    COUNT_LIST,
    IMPERSONATED,
    LOGGER_INITCODE,
    REVERTING_CALL,
    SIGNER,
    outcome,
    requests_naming,
    send,
    send_sealed,
)
from tests.support.virtual_clock import on_virtual_clock

ERROR_SHARE = 0.03
LIST_ENTRIES = 12


def add_faults(provider: mock.MockProvider, seed: int, pin_number: int, pin_hash: str) -> None:
    """Give the provider a rate limit, a batch limit and passing errors, and maybe no state by block hash."""
    chance = random.Random(seed)
    window = chance.choice([mock.FixedWindow, mock.SlidingWindow, mock.TokenBucket])
    limit = window(chance.choice([15, 25, 50]))
    rejects_whole_requests = chance.random() < 0.5
    by_number_only = chance.random() < 0.5

    def on_request(body: Any) -> Any:
        if chance.random() < ERROR_SHARE:
            return chance.choice([*mock.REQUEST_ERRORS.values()])
        return rejects_whole_requests and mock.rejecting_requests(limit)(body)

    def on_call(call: Any) -> Any:
        block = call["params"][-1] if call["method"] in (*ACCOUNT_METHODS, SLOT_METHOD) else None
        if by_number_only and block == {"blockHash": pin_hash}:
            return mock.error(call, -32602, "invalid parameters")
        if chance.random() < ERROR_SHARE:
            is_state = block in (hex(pin_number), {"blockHash": pin_hash})
            return chance.choice([*mock.CALL_ERRORS.values(), *(mock.STATE_ERRORS.values() if is_state else ())])(call)
        return not rejects_whole_requests and mock.rejecting_calls(limit)(call)

    provider.on_request = mock.first_of(mock.batches_of(chance.choice([100, 10, 3, 1])), on_request)
    provider.on_call = on_call
    provider.latency_s = lambda: chance.uniform(0.005, 0.05)


async def reader_workload(provider: mock.MockProvider, directory, seed: int) -> list[Any]:
    """Start a fork, then read and forward from three processes at once."""
    chance = random.Random(seed)
    options = ForkOptions(urls=("http://provider",), directory=directory)
    forked = await prepare_fork(options, 1_800_000_000, transport=provider)
    readers = [ForkReader(forked.file, provider) for _ in range(3)]

    async def read(reader: ForkReader, after_s: float, keys: list[StateKey]) -> Any:
        await asyncio.sleep(after_s)
        await reader.read(keys)
        return reader.cache.parts(keys)

    async def forward(reader: ForkReader, after_s: float, method: str) -> Any:
        await asyncio.sleep(after_s)
        try:
            return await reader.forward_request(method, [data(b"\x42" * 20), "0x10"])
        except RpcError as error:
            return error.to_json()

    work = []
    for reader in readers * 4:
        keys = [StateKey(bytes([chance.randrange(9)]) * 20, chance.choice([None, *range(30)])) for _ in range(12)]
        work.append(read(reader, chance.uniform(0, 5), keys))
        work.append(forward(reader, chance.uniform(0, 5), chance.choice(["eth_getBalance", "eth_unknown"])))
    answers = await asyncio.gather(*work)
    for reader in readers:
        await reader.close()
    return [forked.genesis, *answers]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 40))])
@on_virtual_clock
async def test_readers_get_the_same_answers(seed, tmp_path):
    perfect = mock.MockProvider()
    faulty = mock.MockProvider()
    add_faults(faulty, seed, mock.HEAD, mock.HEAD_BLOCK["hash"])
    expected = await reader_workload(perfect, tmp_path / "perfect", seed)
    assert await reader_workload(faulty, tmp_path / "faulty", seed) == expected
    assert faulty.calls > perfect.calls


def list_initcode(first_key: int) -> str:
    """Return code that stores a linked list and deploys the contract that counts it."""
    keys = [0, *range(first_key, first_key + LIST_ENTRIES)]
    stores = "".join(f"60{value:02x}60{slot:02x}55" for slot, value in pairwise(keys))
    size = len(COUNT_LIST) // 2
    return f"0x{stores}{0x5F + size:02x}{COUNT_LIST}5f5260{size:02x}60{32 - size:02x}f3"


async def cluster_workload(fork: User, logger: str, lists: list[str], old: dict[str, Any]) -> list[Any]:
    """Ask about the past by every name, and meanwhile call and send transactions that need unfetched state."""

    async def ask_about_the_past() -> list[Any]:
        requests = [
            *requests_naming(logger, old, with_numbers=True),
            ("eth_call", REVERTING_CALL, old["blockNumber"]),
            ("eth_getTransactionReceipt", "0x" + "cd" * 32),
        ]
        return [(request, await outcome(fork, *request)) for request in requests]

    async def transact() -> list[Any]:
        answers = [await fork.call("eth_call", {"to": lists[0]}, "latest")]
        for sender, to in ((SIGNER, lists[1]), (IMPERSONATED, lists[2]), (SIGNER, logger)):
            receipt = await send(fork, sender, to)
            answers.append((receipt["status"], receipt["gasUsed"], [log["data"] for log in receipt["logs"]]))
        await eventually(lambda: fork.call("eth_getBlockByNumber", hex(int(receipt["blockNumber"], 16) + 1), False))
        logs = await fork.call("eth_getLogs", {"address": [logger, *lists], "fromBlock": "earliest"})
        return [*answers, [(log["address"], log["data"]) for log in logs]]

    past, present = await asyncio.gather(ask_about_the_past(), transact())
    assert int(present[0], 16) == LIST_ENTRIES
    assert len(present[-1]) == 4
    return [*past, *present]


@pytest.mark.release
@pytest.mark.parametrize("seed", [1])
async def test_users_of_a_cluster_get_the_same_answers(seed, tmp_path):
    options = {"block_time_s": SINGLE_FLASHBLOCK_BLOCK_TIME_S}
    async with (
        in_process_cluster(tmp_path / "live", int(time.time()), **options) as system,
        aiohttp.ClientSession() as session,
    ):
        live = User(system)
        await eventually(lambda: live.call_int("eth_blockNumber"))
        initcodes = [LOGGER_INITCODE, *map(list_initcode, (10, 30, 50))]
        logger, *lists = [(await send_sealed(live, data=code))["contractAddress"] for code in initcodes]
        old = await send_sealed(live, to=logger)
        pin = await live.call("eth_getBlockByNumber", "latest", False)
        number = int(pin["number"], 16)

        async def upstream(call: Any) -> Any:
            async with session.post(system.rpc_url, json=call) as response:
                return await response.json()

        perfect = mock.Relay(upstream)
        faulty = mock.Relay(upstream)
        add_faults(faulty, seed, number, pin["hash"])
        answers = []
        for name, provider in (("perfect", perfect), ("faulty", faulty)):
            async with (
                provider.serving() as url,
                forked_cluster(Endpoint(url), tmp_path / name, block=str(number), **options) as fork,
            ):
                answers.append(await cluster_workload(fork, logger, lists, old))
    for expected, found in zip(*answers, strict=True):
        assert found == expected
