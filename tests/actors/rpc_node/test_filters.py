import pytest

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.actors.rpc_node.actor import RpcNode
from flashblocks.wire.hexadecimal import data
from tests.actors.op_node.single_sequencer import SingleSequencer
from tests.actors.rpc_node.token import TOKEN, deployment, token_transfer
from tests.support.waiting import until


async def test_polled_filters(node: RpcNode, sequencer: SingleSequencer) -> None:
    client = RpcClient(node.server.url, timeout_s=10)
    blocks = await client.call("eth_newBlockFilter")
    logs = await client.call("eth_newFilter", {"address": data(TOKEN)})
    pending = await client.call("eth_newFilter", {"address": data(TOKEN), "toBlock": "pending"})
    pool = await client.call("eth_newPendingTransactionFilter")
    sequencer.start_block()
    sequencer.publish_flashblock(deployment(), token_transfer(1, 10))
    await until(lambda: (s := node.driver.pending()) and s.index == 1, "pending")
    assert len(await client.call("eth_getFilterChanges", pending)) == 1
    assert len(await client.call("eth_getFilterChanges", pool)) == 2
    assert await client.call("eth_getFilterChanges", logs) == []
    sealed = await sequencer.seal()
    sequencer.start_block()
    await until(lambda: node.driver.chain.head.number == 1, "sealed")
    assert await client.call("eth_getFilterChanges", blocks) == [data(sealed.header.hash)]
    assert await client.call("eth_getFilterChanges", blocks) == []
    assert len(await client.call("eth_getFilterChanges", logs)) == 1
    assert len(await client.call("eth_getFilterLogs", logs)) == 1
    assert await client.call("eth_uninstallFilter", blocks) is True
    with pytest.raises(RpcRejected, match="filter not found"):
        await client.call("eth_getFilterChanges", blocks)
    await client.close()


async def test_filter_respects_block_range(node: RpcNode, sequencer: SingleSequencer) -> None:
    client = RpcClient(node.server.url, timeout_s=10)
    ranges = {"0x1-0x1": [10], "0x2-": [20], "0x1-0x2": [10, 20], "-": [10, 20], "0x3-latest": []}
    filters = {}
    for text in ranges:
        first, last = text.split("-")
        filters[text] = await client.call("eth_newFilter", {"fromBlock": first or None, "toBlock": last or None})
    for raws in ((deployment(), token_transfer(1, 10)), (token_transfer(2, 20),)):
        sequencer.start_block()
        sequencer.publish_flashblock(*raws)
        await sequencer.seal()
    sequencer.start_block()
    await until(lambda: node.driver.chain.head.number == 2, "sealed")
    for text, amounts in ranges.items():
        logs = await client.call("eth_getFilterChanges", filters[text])
        assert [int(log["data"], 16) for log in logs] == amounts, text
    for first, last in (("0x5", "0x1"), ("latest", "0x1"), ("pending", "latest")):
        with pytest.raises(RpcRejected, match="invalid block range params") as rejected:
            await client.call("eth_newFilter", {"fromBlock": first, "toBlock": last})
        assert rejected.value.code == -32602
    for kind in ("eth_newBlockFilter", "eth_newPendingTransactionFilter"):
        with pytest.raises(RpcRejected, match="filter not found"):
            await client.call("eth_getFilterLogs", await client.call(kind))
    assert len(await client.call("eth_getFilterLogs", await client.call("eth_newFilter", {"fromBlock": "0x0"}))) == 2
    await client.close()


async def test_logs_from_pending_cover_only_the_open_block(node: RpcNode, sequencer: SingleSequencer) -> None:
    client = RpcClient(node.server.url, timeout_s=10)
    sequencer.start_block()
    sequencer.publish_flashblock(deployment(), token_transfer(1, 10))
    await sequencer.seal()
    sequencer.start_block()
    sequencer.publish_flashblock(token_transfer(2, 20))
    await until(lambda: (s := node.driver.pending()) and (s.number, s.index) == (2, 1), "pending")

    async def amounts(**criteria: str) -> list[int]:
        return [int(log["data"], 16) for log in await client.call("eth_getLogs", criteria)]

    assert await amounts(fromBlock="0x0", toBlock="pending") == [10, 20]
    assert await amounts(fromBlock="0x0") == [10]
    assert await amounts(fromBlock="pending", toBlock="pending") == await amounts(fromBlock="pending") == [20]
    with pytest.raises(RpcRejected, match="invalid block range"):
        await amounts(fromBlock="pending", toBlock="latest")
    filtered = await client.call("eth_newFilter", {"fromBlock": "pending"})
    sequencer.publish_flashblock(token_transfer(3, 30))
    await until(lambda: (s := node.driver.pending()) and s.index == 2, "pending again")
    assert [int(log["data"], 16) for log in await client.call("eth_getFilterChanges", filtered)] == [30]
    await client.close()
