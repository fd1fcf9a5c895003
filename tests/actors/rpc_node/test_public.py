"""`/public` over real sockets: no read waits, and faults reach only the client that asked for them."""

import aiohttp
import pytest

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.rpc_node.public import CLIENTS_MAX
from flashblocks.network_faults.rpc import RPC_FAULTS
from flashblocks.network_faults.selection import HEADER
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND
from flashblocks.wire.keccak import keccak256
from tests.actors.op_node.single_sequencer import following_rpc_node
from tests.actors.rpc_node.following_node import OTHER_CLIENT, wait_for_pending
from tests.actors.rpc_node.token import ALICE, deployment

ADDRESS = data(ALICE.address)


def request(method, *params, identifier="any"):
    return {"jsonrpc": "2.0", "id": identifier, "method": method, "params": params}


@pytest.fixture
async def node(sequencer):
    """An rpc-node with development methods, whose open block has one of Alice's transactions."""
    async with following_rpc_node(sequencer, stale_after_ms=60_000, op_node_urls=[sequencer.rpc_url]) as started:
        sequencer.start_block()
        sequencer.publish_flashblock(deployment())
        await wait_for_pending(started, 1, 1)
        yield started


@pytest.fixture
async def session(node):
    async with aiohttp.ClientSession(node.server.url) as opened:
        yield opened


async def post(session, path, body, headers=None):
    async with session.post(path, json=body, headers=headers) as response:
        return response.status, response.headers.get(HEADER), await response.json()


async def result(session, path, method, *params):
    return (await post(session, path, request(method, *params)))[2]["result"]


@pytest.mark.parametrize("receipt_path", ["/", "/public"])
async def test_latest_is_the_sealed_block_whatever_the_client_has_seen(session, receipt_path):
    assert await result(session, receipt_path, "eth_getTransactionReceipt", data(keccak256(deployment())))
    assert await result(session, "/public", "eth_blockNumber") == "0x0"
    assert await result(session, "/public", "eth_getTransactionCount", ADDRESS, "latest") == "0x0"
    assert await result(session, "/public", "eth_getTransactionCount", ADDRESS, "pending") == "0x1"
    async with session.ws_connect("/public") as link:
        await link.send_json(request("eth_getBlockByNumber", "latest", False))
        assert (await link.receive_json())["result"]["number"] == "0x0"
    at_root = await result(session, "/", "eth_getTransactionCount", ADDRESS, "latest")
    assert at_root == ("0x1" if receipt_path == "/" else "0x0")


@pytest.mark.parametrize(
    ("user_agent", "waits"),
    [
        *((each, False) for each in ("web3.py/8.0.0", "Web3.py/6.20.0", "foundry/1.7.1")),
        *((each, True) for each in ("Mozilla/5.0", "node", "Bun/1.3.0", "my-app/1.0")),
    ],
)
async def test_client_that_may_be_ethers_waits_for_its_receipts(session, node, user_agent, waits):
    async def echo():
        return CALLER.get().delays_receipts

    node.server.methods["eth_echo"] = echo
    assert (await post(session, "/public", request("eth_echo"), {"User-Agent": user_agent}))[2]["result"] == waits


async def test_subscriptions_work(session, sequencer):
    async with session.ws_connect("/public?faults=stale-state") as link:
        await link.send_json(request("eth_subscribe", "newFlashblocks"))
        subscription = (await link.receive_json())["result"]
        sequencer.publish_flashblock()
        assert (await link.receive_json())["params"]["subscription"] == subscription


@pytest.mark.parametrize("method", ["anvil_setBalance", "evm_mine", "eth_sendTransaction", "eth_signTypedData_v4"])
async def test_development_methods_are_refused(session, method):
    error = (await post(session, "/public", request(method)))[2]["error"]
    assert error["code"] == METHOD_NOT_FOUND and "development methods are at /" in error["message"]


async def test_fault_is_named_and_counted_and_spares_other_clients(session):
    status, header, body = await post(session, "/public?faults=rate-limit&rate=1", request("eth_chainId"))
    assert (status, header, body["error"]["code"]) == (429, "rate-limit", -32016)
    status, header, body = await post(session, "/public?faults=unavailable&rate=1", [request("eth_chainId")])
    assert (status, header, body[0]["error"]["code"]) == (200, "unavailable", -32011)
    for path in ("/", "/public"):
        assert (await post(session, path, request("eth_chainId")))[:2] == (200, None)
    async with session.get("/metrics") as response:
        assert 'flashblocks_injected_faults_total{fault="rate-limit"} 1.0' in await response.text()


async def test_same_seed_and_requests_give_the_same_faults(session):
    async def statuses(seed):
        path = f"/public?faults=all&rate=0.3&seed={seed}"
        return [(await post(session, path, request("eth_chainId", identifier=each)))[0] for each in range(20)]

    first = await statuses(1)
    assert set(first) == {200, 429, 503}
    assert await statuses(1) == first != await statuses(2)


async def test_websocket_has_the_same_faults(session):
    async with session.ws_connect("/public?faults=stale-state&rate=1") as link:
        await link.send_json(request("eth_getTransactionCount", ADDRESS, "pending"))
        assert (await link.receive_json())["result"] == "0x0"


@pytest.mark.parametrize(
    ("query", "text"),
    [("faults=gaps", ", ".join(RPC_FAULTS)), ("fault=all", "the parameters"), ("faults=all&rate=nan", "rate must")],
)
async def test_wrong_url_is_rejected_with_the_reason(session, query, text):
    status, _, body = await post(session, f"/public?{query}", request("eth_chainId"))
    assert status == 400 and text in body["error"]["message"]


@pytest.mark.parametrize("path", ["/public?faults=&rate=1&seed=1", "/public?rate=1", "/public?seed=1", "/?faults="])
async def test_url_that_names_no_fault_is_served_without_faults(session, path):
    assert [(await post(session, path, request("eth_chainId")))[0] for _ in range(10)] == [200] * 10


@pytest.mark.parametrize("path", ["/?faults=all", "/ws?fault=all"])
async def test_url_whose_faults_would_be_ignored_is_rejected(session, path):
    assert (await post(session, path, request("eth_chainId")))[0] == 400
    assert (await post(session, "/?token=abc&rate=1", request("eth_chainId")))[0] == 200


@pytest.mark.parametrize("params", [(), (None,), (7, 7, 7), ({"toBlock": []},), ("pending", "pending", "pending")])
async def test_malformed_calls_get_the_errors_of_a_good_day(session, params):
    path = "/public?faults=stale-state,lagging-node,stalled-safe,dropped-send&rate=1"
    for method in ("eth_getLogs", "eth_getBalance", "eth_getStorageAt", "eth_sendRawTransaction"):
        good, bad = [(await post(session, each, request(method, *params)))[2] for each in ("/public", path)]
        assert bad.get("error", {}).get("code") == good.get("error", {}).get("code"), method


async def test_only_operators_get_faults(session, sequencer):
    assert (await post(session, "/public?faults=all", request("eth_chainId"), OTHER_CLIENT))[0] == 403
    assert (await post(session, "/public", request("eth_chainId"), OTHER_CLIENT))[0] == 200
    async with following_rpc_node(sequencer) as production, aiohttp.ClientSession(production.server.url) as other:
        assert (await post(other, "/public?faults=all", request("eth_chainId")))[0] == 403
        assert await result(other, "/public", "eth_chainId") == "0x385"


async def test_least_recent_client_is_forgotten(session):
    path = "/public?faults=dropped-send&rate=1&client="
    assert (await post(session, path, request("eth_sendRawTransaction", "0x01")))[1] == "dropped-send"
    assert (await post(session, path, request("eth_sendRawTransaction", "0x01")))[1] is None
    for client in range(CLIENTS_MAX):
        await post(session, f"{path}{client}", request("eth_chainId"))
    assert (await post(session, path, request("eth_sendRawTransaction", "0x01")))[1] == "dropped-send"
