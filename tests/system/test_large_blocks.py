"""On a real cluster, the largest transactions reach every reader across a failover, and after `down` and `up`."""

import asyncio

import pytest

from flashblocks.chaos.api import connect
from flashblocks.wire.hexadecimal import data
from tests.support.extremes import (
    LOGS_PER_TRANSACTION,
    WAIT_S_MAX,
    calldata_block,
    empty_logs,
    hash_of,
    patient_client,
    random_logs,
    read_block,
    subscribed,
)
from tests.support.waiting import until
from tests.system.private_cluster import NAME, cluster

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(900)]


def test_largest_transactions_reach_every_reader(tmp_path):
    logs = {empty_logs(7): LOGS_PER_TRANSACTION, random_logs(5): 49, calldata_block()[6]: 0}
    later = {empty_logs(7, nonce=1): LOGS_PER_TRANSACTION, random_logs(5, nonce=1): 49}
    expected = {hash_of(raw): count for raw, count in (logs | later).items()}

    async def send_and_subscribe(chain, url):
        async with patient_client(chain.url) as client, subscribed(url) as got:
            for raw in logs:
                await client.call("eth_sendRawTransaction", data(raw))
            await until(lambda: got("pendingLogs"), "a preconfirmation", wait_s_max=WAIT_S_MAX)
            for raw in later:
                await client.call("eth_sendRawTransaction", data(raw))
            await asyncio.to_thread(chain.kill_leader)
            await until(lambda: dict(got("receipts")).items() >= expected.items(), "the seal", wait_s_max=WAIT_S_MAX)
            assert got("logs") == got("pendingLogs")
            assert len(got("logs")) == sum(expected.values())

    async def read(url):
        async with patient_client(url) as client:
            numbers = {(await client.call("eth_getTransactionByHash", each))["blockNumber"] for each in expected}
            blocks = [await read_block(client, int(number, 16)) for number in numbers]
        assert {tx_hash: count for each in blocks for tx_hash, count in each.items()}.items() >= expected.items()

    with cluster(tmp_path / "data", "--groups", "3") as (endpoints, _), connect(NAME) as chain:
        with chain.checked(tps=2, accounts=chain.accounts[:2]) as report:
            asyncio.run(send_and_subscribe(chain, endpoints["rpc"]["ws"]))
        assert report.result.violations == []
        asyncio.run(read(chain.url))
    with cluster(tmp_path / "data") as (endpoints, _):
        asyncio.run(read(endpoints["rpc"]["http"]))
