"""Another network's stream and node, in each dialect. It executes nothing, so a test can make it misbehave freely."""

import asyncio
import json
import threading
from contextlib import contextmanager

import structlog
from websockets.asyncio.server import broadcast, serve

from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.keccak import keccak256
from tests.support.waiting import WAIT_S_MAX

DIALECTS = ("flashblocks", "subblocks", "base")
ZERO = data(bytes(32))
INTERVAL_S = 0.05


def digest(*parts):
    return data(keccak256(b"".join(part if isinstance(part, bytes) else str(part).encode() for part in parts)))


def deposit(number):
    return b"\x7e%d" % number


def flashblock_message(dialect, number, index, parent_hash, earlier, new):
    """Return a flashblock's JSON. Subblocks have no hashes, and Base's block hash is that of no block."""
    hashes = {"flashblocks": digest(parent_hash, *earlier, *new), "subblocks": ZERO, "base": digest(number, index)}
    diff = {
        "state_root": digest(number) if dialect == "flashblocks" else ZERO,
        "block_hash": hashes[dialect],
        "gas_used": "0x0",
        "transactions": [data(each) for each in new],
    }
    message = {"payload_id": f"0x{number:016x}", "index": index, "diff": diff, "metadata": {"block_number": number}}
    return json.dumps(message if index else {**message, "base": {"parent_hash": parent_hash}})


def sealed_block(number, parent_hash, transactions):
    return {
        "number": hex(number),
        "hash": digest(parent_hash, *transactions),
        "parentHash": parent_hash,
        "baseFeePerGas": "0x1",
        "transactions": [digest(each) for each in transactions],
    }


class ForeignChain:
    """A correct chain until a test changes an attribute. Only the blocks streamed to a subscriber count as its age."""

    def __init__(self, **changes):
        self.has_traffic = True
        self.halts_at = self.node_stalls_at = self.loses_at = self.forgets_at = self.disconnects_at = float("inf")
        self.is_paused = lambda: False
        vars(self).update(changes)
        self.age = 0
        self.is_silent = False
        self._blocks = [sealed_block(0, ZERO, [])]
        self._pool, self._known, self._subscribers = [], set(), set()

    async def serve(self, started, stop):
        def constant(value):
            async def answer(*_):
                return value

            return answer

        methods = {
            "eth_blockNumber": self._number,
            "eth_getBlockByNumber": self._block,
            "eth_sendRawTransaction": self._accept,
            "eth_getTransactionReceipt": constant({"status": "0x1", "gasUsed": "0x1", "cumulativeGasUsed": "0x1"}),
            "eth_getTransactionByHash": constant(None),
            "eth_getTransactionCount": constant("0x0"),
            "eth_chainId": constant("0x385"),
            "eth_getBalance": constant(hex(10**20)),
            "eth_maxPriorityFeePerGas": constant("0x1"),
        }
        node = RpcServer("127.0.0.1", 0, methods, name="node", log=structlog.wrap_logger(structlog.ReturnLogger()))
        await node.start()
        async with serve(self._subscribe, "127.0.0.1", 0, close_timeout=0) as stream:
            self.rpc_url, self.stream_url = node.url, f"ws://127.0.0.1:{stream.sockets[0].getsockname()[1]}/ws"
            self.options = ["--stream", self.stream_url, "--rpc", self.rpc_url]
            self._loop = asyncio.get_running_loop()
            building = asyncio.create_task(self._build())
            started.set()
            await asyncio.to_thread(stop.wait)
            building.cancel()
        await node.close()

    def wait_until_received(self):
        """Return once every subscriber has read what was streamed so far. Call it from another thread."""

        async def ping():
            for each in list(self._subscribers):
                await (await each.ping())

        asyncio.run_coroutine_threadsafe(ping(), self._loop).result(WAIT_S_MAX)

    async def _subscribe(self, connection):
        self._subscribers.add(connection)
        await connection.wait_closed()
        self._subscribers.discard(connection)

    async def _build(self):
        while True:
            number, parent_hash, transactions = len(self._blocks), self._blocks[-1]["hash"], []
            self.age += bool(self._subscribers)
            for index in range(4):
                while self.is_paused() or (self.age >= self.halts_at and index == 2):
                    self.is_silent = True
                    await asyncio.sleep(INTERVAL_S)
                self.is_silent = False
                new = [*self._pool, *[b"\x02%d.%d" % (number, index)] * self.has_traffic]
                new, self._pool = [deposit(number)] * (index == 0) + new, []
                message = flashblock_message("subblocks", number, index, parent_hash, transactions, new)
                broadcast(self._subscribers, message)
                transactions += new
                await asyncio.sleep(INTERVAL_S)
            kept = transactions[:1] if self.age == self.loses_at else transactions
            self._blocks.append(sealed_block(number, parent_hash, kept))
            if self.age == self.disconnects_at:
                self.age += 1
                for each in list(self._subscribers):
                    each.transport.abort()

    async def _number(self):
        return hex(len(self._blocks) - 1)

    async def _block(self, tag, _full):
        if self.age >= self.node_stalls_at:
            raise RpcError(-32005, "over the limit")
        number = len(self._blocks) - 1 if tag == "latest" else int(tag, 16)
        return self._blocks[number] if number < len(self._blocks) else None

    async def _accept(self, text):
        raw = to_bytes(text)
        if raw not in self._known and self.age < self.forgets_at:
            self._pool.append(raw)
        self._known.add(raw)
        return digest(raw)


@contextmanager
def foreign_chain(**changes):
    """Serve a `ForeignChain` on loopback, from a thread."""
    chain, started, stop = ForeignChain(**changes), threading.Event(), threading.Event()
    thread = threading.Thread(target=lambda: asyncio.run(chain.serve(started, stop)))
    thread.start()
    try:
        assert started.wait(WAIT_S_MAX)
        yield chain
    finally:
        stop.set()
        thread.join()
