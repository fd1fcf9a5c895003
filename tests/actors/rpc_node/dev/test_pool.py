"""The txpool and drop methods of a development chain."""

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data
from tests.actors.rpc_node.dev.simulated_chain import SimulatedChain, run_on_dev_chain, signed

OWNER = data(TEST_ACCOUNTS[5].address)
EMPTY = {"pending": "0x0", "queued": "0x0"}

pytestmark = pytest.mark.release


async def show_accepted_transactions(chain: SimulatedChain) -> None:
    await chain.call("evm_mine")
    ready = await chain.call("eth_sendRawTransaction", signed(5, 0))
    await chain.call("eth_sendRawTransaction", signed(5, 2))
    replacement = signed(5, 2, max_fee_per_gas=10**12, max_priority_fee_per_gas=10**11)
    queued = await chain.nodes[1].call("eth_sendRawTransaction", replacement)
    for node in chain.nodes:
        content = await node.call("txpool_content")
        assert {kind: [tx["hash"] for tx in content[kind][OWNER].values()] for kind in content} == {
            "pending": [ready],
            "queued": [queued],
        }
    assert await chain.call("txpool_status") == {"pending": "0x1", "queued": "0x1"}
    assert list((await chain.call("txpool_contentFrom", OWNER))["queued"]) == ["2"]
    assert "21000 gas" in (await chain.call("txpool_inspect"))["pending"][OWNER]["0"]
    await chain.call("evm_mine")
    assert await chain.call("txpool_status") == {"pending": "0x0", "queued": "0x1"}


async def drop_transactions(chain: SimulatedChain) -> None:
    hashes = [await chain.call("eth_sendRawTransaction", signed(account, 1)) for account in (5, 6, 7)]
    assert await chain.nodes[1].call("hardhat_dropTransaction", hashes[0]) == hashes[0]
    assert await chain.call("anvil_dropTransaction", hashes[0]) is None
    assert await chain.call("eth_getTransactionByHash", hashes[0]) is None
    await chain.call("anvil_removePoolTransactions", data(TEST_ACCOUNTS[6].address))
    assert (await chain.call("txpool_status"))["queued"] == "0x1"
    await chain.call("anvil_dropAllTransactions")
    assert await chain.call("txpool_status") == EMPTY
    receipt = await chain.call("eth_sendRawTransactionSync", signed(5, 0))
    assert await chain.call("anvil_dropTransaction", receipt["transactionHash"]) is None, "it is preconfirmed"
    await chain.call("anvil_mine", 2)
    assert await chain.call("eth_getTransactionCount", OWNER, "pending") == "0x1"
    assert await chain.call("eth_sendRawTransaction", signed(5, 1)) == hashes[0], "it may be sent again"
    await chain.call("evm_mine")
    assert await chain.call("eth_getTransactionCount", OWNER, "latest") == "0x2"


@pytest.mark.parametrize("scenario", [show_accepted_transactions, drop_transactions])
def test_pool_methods(scenario) -> None:
    run_on_dev_chain(scenario)


def test_a_drop_fails_while_a_hung_pool_may_have_the_transaction() -> None:
    async def scenario(chain: SimulatedChain) -> None:
        queued = await chain.call("eth_sendRawTransaction", signed(5, 1))
        follower = next(group for group in chain.cluster.groups if group != chain.leader)
        builder = chain.cluster.network.slots[f"{follower}/builder"]
        builder.pause()
        with pytest.raises(RpcRejected, match=f"not dropped.*{follower}/builder"):
            await chain.call("anvil_dropTransaction", queued)
        builder.wake()
        await chain.call("anvil_dropAllTransactions")
        assert await chain.call("txpool_status") == EMPTY

    run_on_dev_chain(scenario, groups=3)
