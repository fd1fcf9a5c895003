"""A fork of a running chain serves that chain's past by every name, and nothing of its future."""

import time

import aiohttp
import pytest

from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from tests.fork.forked_chain import Endpoint, User, forked_cluster
from tests.fork.in_process_cluster import eventually, in_process_cluster
from tests.fork.rpc_requests import LOGGER_INITCODE, REVERTING_CALL, outcome, requests_naming, send_sealed

UNKNOWN_HASH = "0x" + "ab" * 32


@pytest.mark.release
async def test_past_is_whole_and_future_is_hidden(tmp_path):
    options = {"block_time_s": SINGLE_FLASHBLOCK_BLOCK_TIME_S}
    async with in_process_cluster(tmp_path / "live", int(time.time()), **options) as system:
        live = User(system)
        await eventually(lambda: live.call_int("eth_blockNumber"))
        contract = (await send_sealed(live, data=LOGGER_INITCODE))["contractAddress"]
        old, last, future = [await send_sealed(live, to=contract) for _ in range(3)]
        pin = int(last["blockNumber"], 16)
        async with forked_cluster(Endpoint(system.rpc_url), tmp_path, block=str(pin), **options) as fork:
            for receipt in (old, last):
                for request in requests_naming(contract, receipt, with_numbers=True):
                    expected = await outcome(live, *request)
                    assert "earliest" in request or not isinstance(expected, tuple | None), request
                    assert await outcome(fork, *request) == expected, request
            revert = await outcome(fork, "eth_call", REVERTING_CALL, old["blockNumber"])
            assert (revert[0], revert[2]) == (3, "0x12345678")

            unknown = {**future, "blockHash": UNKNOWN_HASH, "transactionHash": UNKNOWN_HASH}
            for hidden, absent in zip(
                *(requests_naming(contract, each, with_numbers=False) for each in (future, unknown)), strict=True
            ):
                answer = str(await outcome(fork, *hidden)).replace(future["blockHash"], UNKNOWN_HASH)
                assert answer == str(await outcome(fork, *absent)), hidden

            new = await send_sealed(fork, to=contract, value="0x1")
            logs = [*old["logs"], *last["logs"], *new["logs"]]
            for first in ("earliest", "0x0", old["blockNumber"]):
                criteria = {"address": contract, "fromBlock": first}
                assert await fork.call("eth_getLogs", criteria) == logs
                assert await fork.call("eth_getLogs", {**criteria, "toBlock": old["blockNumber"]}) == logs[:1]
                assert await fork.call("eth_getFilterLogs", await fork.call("eth_newFilter", criteria)) == logs
            with pytest.raises(RpcRejected, match="invalid block range"):
                await fork.call("eth_getLogs", {"toBlock": hex(pin)})

            older = await live.call("eth_feeHistory", "0x3", hex(pin), [50])
            assert await fork.call("eth_feeHistory", "0x3", hex(pin), [50]) == older
            newer = await fork.call("eth_feeHistory", "0x2", hex(pin + 2), [50])
            joined = await fork.call("eth_feeHistory", "0x5", hex(pin + 2), [50])
            assert joined.pop("oldestBlock") == hex(pin - 2)
            assert joined == {name: older[name][:3] + newer[name] for name in newer.keys() - {"oldestBlock"}}

            batch = [
                {
                    "jsonrpc": "2.0",
                    "id": index,
                    "method": "eth_getTransactionReceipt",
                    "params": [tx["transactionHash"]],
                }
                for index, tx in enumerate((old, future, new))
            ]
            async with aiohttp.ClientSession() as session, session.ws_connect(fork.system.rpc_url) as socket:
                await socket.send_json(batch)
                assert [reply["result"] for reply in await socket.receive_json()] == [old, None, new]
