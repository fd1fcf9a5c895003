"""A fork has its own chain id, and accepts no transaction that the live chain would accept too."""

import time
from pathlib import Path

import pytest
from eth_account import Account

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data
from tests.fork.exchange import ALICE, address_of, live_exchange
from tests.fork.forked_chain import RECIPIENT, Endpoint, User, forked_cluster
from tests.fork.in_process_cluster import eventually, in_process_cluster

pytestmark = pytest.mark.extended

KEY = TEST_ACCOUNTS[ALICE].private_key
LIVE_ID = 901


def signed(**fields) -> str:
    prices = {"maxFeePerGas": 10**11, "maxPriorityFeePerGas": 1} if "chainId" in fields else {"gasPrice": 10**11}
    transaction = {"to": RECIPIENT, "gas": 100_000, "nonce": 0, **prices, **fields}
    return data(Account.sign_transaction(transaction, KEY).raw_transaction)


async def next_nonce(user: User) -> int:
    return await user.call_int("eth_getTransactionCount", address_of(ALICE), "pending")


async def test_live_chain_rejects_what_its_fork_has_mined(tmp_path: Path):
    now = int(time.time())
    prepare_data_directory(tmp_path / "live", ClusterOptions(), now)
    async with in_process_cluster(tmp_path / "live", now) as live:
        await eventually(lambda: live.rpc.call("eth_getBlockByNumber", "0x1", False))
        async with forked_cluster(Endpoint(live.rpc_url), tmp_path) as user:
            raw = signed(chainId=await user.call_int("eth_chainId"))
            assert (await user.receipt(await user.call("eth_sendRawTransaction", raw)))["status"] == "0x1"
        with pytest.raises(RpcRejected, match=r"have 31337 want 901 \("):
            await live.rpc.call("eth_sendRawTransaction", raw)


async def test_every_way_of_sending_names_the_option(tmp_path: Path):
    async with live_exchange().live as live, forked_cluster(live, tmp_path) as user:
        nonce = await next_nonce(user)
        authorization = Account.sign_authorization({"chainId": LIVE_ID, "address": RECIPIENT, "nonce": nonce + 1}, KEY)
        rejected = {
            signed(chainId=LIVE_ID, nonce=nonce + 5): "have 901 want 31337; .* --chain-id 901",
            signed(chainId=31_337, nonce=nonce, authorizationList=[authorization]): "authorization.* --chain-id 901",
            signed(nonce=nonce): "only replay-protected .* --chain-id 31337",
        }
        endpoints = user.system.endpoints
        ingress = RpcClient(endpoints.ingress[0].http)
        builder = RpcClient(endpoints.groups[0].actors["builder"].rpc)
        for raw, message in rejected.items():
            for client, method, argument in (
                (user, "eth_sendRawTransaction", raw),
                (user, "eth_sendRawTransactionSync", raw),
                (ingress, "eth_sendRawTransaction", raw),
                (builder, "eth_sendRawTransaction", raw),
                (builder, "eth_sendBundle", {"txs": [raw]}),
            ):
                with pytest.raises(RpcRejected, match=message):
                    await client.call(method, argument)
        await ingress.close()
        await builder.close()
        request = {"from": address_of(ALICE), "to": RECIPIENT, "chainId": hex(LIVE_ID)}
        for method in ("eth_sendTransaction", "eth_signTransaction", "eth_fillTransaction"):
            with pytest.raises(RpcRejected, match="--chain-id 901"):
                await user.call(method, request)
        assert await user.call("eth_call", request, "latest") == "0x"

        live.eth_call = lambda call, _: call.get("chainId", "0x")  # geth rejects any but its own
        assert await user.call("eth_call", {**request, "chainId": hex(31_337)}, hex(live.header.number)) == "0x"


@pytest.mark.parametrize(("chain_id", "fields"), [(LIVE_ID, {"chainId": LIVE_ID}), (31_337, {})])
async def test_option_admits_what_the_error_says(chain_id: int, fields: dict, tmp_path: Path):
    async with live_exchange().live as live, forked_cluster(live, tmp_path, chain_id=chain_id) as user:
        raw = signed(nonce=await next_nonce(user), **fields)
        assert (await user.receipt(await user.call("eth_sendRawTransaction", raw)))["status"] == "0x1"
