"""A fork of a running chain serves that chain's past by every name, and nothing of its future."""

import time
from typing import Any

import aiohttp
import pytest

from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.execution.rpc.pre_fork_proxy import ROUTES, ByBlock, ByTransaction
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data
from tests.fork.in_process_cluster import eventually, in_process_cluster
from tests.fork.test_system import Endpoint, User, forked_cluster

SENDER = data(TEST_ACCOUNTS[0].address)
LOGGER_INITCODE = "0x635f5fa0005f526004601cf3"  # deploys PUSH0 PUSH0 LOG0 STOP
REVERTING_CALL = {"data": "0x63123456785f526004601cfd"}
UNKNOWN_HASH = "0x" + "ab" * 32
CALL_TRACER = {"tracer": "callTracer"}


async def outcome(user: User, method: str, *params: Any) -> Any:
    """Return the result, or the error's code, message and data."""
    try:
        return await user.call(method, *params)
    except RpcRejected as error:
        return error.code, error.message, error.data


async def send_sealed(user: User, **fields: str) -> dict[str, Any]:
    tx_hash = await user.call("eth_sendTransaction", {"from": SENDER, **fields})
    number = (await user.receipt(tx_hash))["blockNumber"]
    await eventually(lambda: user.call("eth_getBlockByNumber", hex(int(number, 16) + 2), False))
    return await user.receipt(tx_hash)


def requests_naming(contract: str, receipt: dict[str, Any], *, with_numbers: bool) -> list[tuple[Any, ...]]:
    """Return a request for every routed method and every way to name the receipt's block or transaction."""
    number, block_hash = receipt["blockNumber"], receipt["blockHash"]
    call = {"from": SENDER, "to": contract}
    before = {
        "eth_getStorageAt": [contract, "0x0"],
        "eth_getProof": [contract, ["0x0"]],
        "eth_getStorageValues": [{contract: ["0x0"]}],
        "eth_simulateV1": [{"blockStateCalls": [{"calls": [call]}]}],
        **{name: [call] for name in ("eth_call", "eth_estimateGas", "eth_createAccessList", "debug_traceCall")},
    }
    numbers = [number, {"blockNumber": number}, "earliest"] if with_numbers else []
    requests: list[tuple[Any, ...]] = [("eth_getLogs", {"blockHash": block_hash})]
    for method, route in ROUTES.items():
        after = ["0x0"] if "Index" in method else [CALL_TRACER] if "debug_trace" in method else []
        if isinstance(route, ByTransaction):
            requests.append((method, receipt["transactionHash"], *after))
        elif isinstance(route, ByBlock):
            names = [block_hash] if "Hash" in method else [*numbers, block_hash, {"blockHash": block_hash}]
            leading = before.get(method, [SENDER] * route.position)
            requests += [(method, *leading, name, *after) for name in (numbers if "Number" in method else names)]
    return requests


@pytest.mark.long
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
