"""Filters and subscriptions report a transaction once, whether or not it arrives in a flashblock."""

import pytest
import websockets

from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from tests.actors.rpc_node.token import TOKEN, deployment, token_transfer
from tests.actors.rpc_node.websocket_client import WebSocketClient
from tests.support.waiting import until

BY_TOKEN = {"address": data(TOKEN)}
SUBSCRIPTIONS = {
    "logs": ("pendingLogs", BY_TOKEN),
    "matching": ("newFlashblockTransactions", BY_TOKEN),
    "hashes": ("newFlashblockTransactions",),
    "first seen": ("newPendingTransactions",),
}


class Reader:
    """One client with every kind of reader that reports preconfirmed transactions."""

    async def start(self, node, sequencer):
        self.node, self.sequencer = node, sequencer
        self.socket = WebSocketClient(await websockets.connect(f"ws://127.0.0.1:{node.server.port}"))
        self.ids = {name: await self.socket.call("eth_subscribe", *each) for name, each in SUBSCRIPTIONS.items()}
        self.filter = await self.socket.call("eth_newFilter", {**BY_TOKEN, "toBlock": "pending"})

    def got(self, name):
        return self.socket.notifications[self.ids[name]]

    async def publish(self, raws, streamed):
        """Open a block with one flashblock per transaction, of which the node gets only the first `streamed`."""
        number = self.sequencer.parent()[0].number + 1
        self.sequencer.withheld = {(number, index) for index in range(streamed, len(raws) + 1)}
        self.sequencer.start_block()
        for raw in raws:
            self.sequencer.publish_flashblock(raw, from_pool=False)
        if streamed:
            await until(lambda: (s := self.node.driver.pending()) and (s.number, s.index) == (number, streamed - 1))

    async def follow(self, sealed):
        """Open the next block, and wait until the node has the sealed one."""
        await self.publish([], streamed=1)
        assert self.node.driver.chain.head.hash == sealed.header.hash

    async def logs(self):
        """Return all logs so far, on which the filter and the subscriptions must agree."""
        self.polled = [*getattr(self, "polled", ()), *await self.socket.call("eth_getFilterChanges", self.filter)]
        assert self.got("logs") == self.polled
        transactions = [(each["hash"], each.get("removed", False)) for each in self.got("matching")]
        assert transactions == [(log["transactionHash"], log["removed"]) for log in self.polled]
        return self.polled


@pytest.fixture
async def reader(node, sequencer):
    sequencer.resendable = False
    started = Reader()
    await started.start(node, sequencer)
    yield started
    await started.socket.close()


def amounts(logs):
    return [int(log["data"], 16) * (-1 if log["removed"] else 1) for log in logs]


@pytest.mark.parametrize("streamed", [0, 1, 3, 4], ids=["sealed only", "index 0", "a prefix", "all"])
async def test_each_transaction_is_reported_once_and_retracted_as_it_was_reported(reader, sequencer, streamed):
    genesis = sequencer.parent()[0]
    raws = [deployment(), token_transfer(1, 10), token_transfer(2, 20)]
    await reader.publish(raws, streamed)
    sealed = await sequencer.seal()
    await reader.follow(sealed)
    logs = await reader.logs()
    assert amounts(logs) == [10, 20]
    assert [log["logIndex"] for log in logs] == ["0x0", "0x1"]
    assert [log["blockHash"] == data(sealed.header.hash) for log in logs] == [streamed < 3, streamed < 4]
    hashes = [data(keccak256(raw)) for raw in raws]
    assert reader.got("first seen") == hashes
    assert reader.got("hashes")[1:-1] == hashes  # between the two blocks' deposits

    sequencer.proxy.publish(RewindFrame(2, 0, genesis.hash, 1, "test"))
    await until(lambda: reader.node.driver.rewind_epoch == 2)
    assert (await reader.logs())[2:] == [log | {"removed": True} for log in logs]


async def test_rewind_retracts_blocks_that_are_no_longer_remembered(reader, sequencer, monkeypatch):
    monkeypatch.setattr("flashblocks.rpc_node.inclusions.REMEMBERED_BLOCKS_MAX", 1)
    genesis = sequencer.parent()[0]
    for raws in ([deployment(), token_transfer(1, 10)], [token_transfer(2, 20)]):
        await reader.publish(raws, streamed=len(raws) + 1)
        await sequencer.seal()
    await reader.publish([token_transfer(3, 30)], streamed=2)
    sequencer.proxy.publish(RewindFrame(2, 0, genesis.hash, 1, "test"))
    await until(lambda: reader.node.driver.rewind_epoch == 2)
    assert amounts(await reader.logs()) == [10, 20, 30, -30, -20, -10]


async def test_divergent_block_retracts_what_it_lacks_before_it_reports_what_is_new(reader, sequencer):
    kept = [deployment(), token_transfer(1, 10)]
    await reader.publish([*kept, token_transfer(2, 20)], streamed=4)
    await reader.publish([*kept, token_transfer(2, 30)], streamed=0)
    await reader.follow(await sequencer.seal())
    assert amounts(await reader.logs()) == [10, 20, -20, 30]
