"""How the pre-fork proxy treats an endpoint that is slow, failing, lagging or incomplete."""

import asyncio

import pytest

from flashblocks.actors.execution.rpc.pre_fork_proxy import UNKNOWN_HASH_S_MAX, PreForkProxy
from flashblocks.actors.fork.endpoints import ForkFetchError
from flashblocks.actors.fork.reader import ForkFile
from flashblocks.wire.jsonrpc import RpcError
from tests.support.virtual_clock import on_virtual_clock

PIN = 100
HASH = "0x" + "cd" * 32
OLD = {"blockNumber": hex(PIN)}


class ScriptedReader:
    """Answers forwarded requests in order. An exception is raised, and a number is a delay in seconds."""

    def __init__(self, *answers):
        self.file = ForkFile(chain_id=1, number=PIN, hash=bytes(32), directory="", urls=("http://127.0.0.1:1",))
        self.answers = list(answers)
        self.requests = []

    async def forward_request(self, method, parameters):
        self.requests.append((method, *parameters))
        if isinstance(self.answers[0], int):
            await asyncio.sleep(self.answers.pop(0))
        if isinstance(answer := self.answers.pop(0), Exception):
            raise answer
        return answer


def routed(reader, method, local_result=None):
    async def local(*_):
        return local_result

    async def has_transaction(_):
        return False

    proxy = PreForkProxy(reader, lambda _: False, has_transaction, asyncio.get_running_loop().time)
    return proxy.wrap_methods({method: local})[method]


@on_virtual_clock
async def test_slow_or_failed_lookup_is_not_reported_as_not_found():
    receipt = routed(ScriptedReader(ForkFetchError("no response"), 15, OLD, "receipt"), "eth_getTransactionReceipt")
    with pytest.raises(RpcError, match="no response"):
        await receipt(HASH)
    assert await receipt(HASH) == "receipt"


@on_virtual_clock
async def test_unknown_hash_is_looked_up_again_only_after_a_while():
    reader = ScriptedReader(None, OLD, "receipt")
    receipt = routed(reader, "eth_getTransactionReceipt")
    assert [await receipt(HASH), await receipt(HASH), len(reader.requests)] == [None, None, 1]
    await asyncio.sleep(UNKNOWN_HASH_S_MAX + 1)
    assert await receipt(HASH) == "receipt"


@pytest.mark.parametrize(
    ("method", "found"),
    [
        ("eth_getTransactionReceipt", {"blockNumber": hex(PIN + 1)}),
        ("eth_getTransactionByHash", {"blockNumber": None}),
        ("eth_getBlockByHash", {"number": hex(PIN + 1)}),
        ("eth_getBlockByHash", {"number": hex(PIN)}),
    ],
)
async def test_later_and_pending_data_and_other_branches_are_hidden(method, found):
    assert await routed(ScriptedReader(found), method)(HASH) is None


async def test_block_object_reaches_the_endpoint_with_one_name_only():
    reader = ScriptedReader("0x1", {"number": "0x5"}, "0x2")
    balance = routed(reader, "eth_getBalance")
    assert await balance("account", {"blockNumber": "0x5"}) == "0x1"
    assert await balance("account", {"blockHash": HASH, "blockNumber": "latest"}) == "0x2"
    assert [request[2] for request in reader.requests[::2]] == ["0x5", {"blockHash": HASH}]


async def test_error_of_the_endpoint_keeps_its_code_and_data():
    call = routed(ScriptedReader(RpcError(3, "execution reverted", "0x12345678")), "eth_call")
    with pytest.raises(RpcError) as raised:
        await call({}, "0x5")
    assert (raised.value.code, raised.value.data) == (3, "0x12345678")


async def test_fee_history_is_joined_or_else_shortened():
    newer = {
        "oldestBlock": hex(PIN + 1),
        "baseFeePerGas": ["0x3", "0x4"],
        "gasUsedRatio": [0.5],
        "baseFeePerBlobGas": ["0x1", "0x1"],
        "blobGasUsedRatio": [0.5],
    }
    without_blobs = {"oldestBlock": hex(PIN), "baseFeePerGas": ["0x2", "0x9"], "gasUsedRatio": [0.25]}
    history = routed(ScriptedReader(without_blobs, RpcError(-32601, "no such method")), "eth_feeHistory", newer)
    assert await history("0x2", "latest") == {
        "oldestBlock": hex(PIN),
        "baseFeePerGas": ["0x2", "0x3", "0x4"],
        "gasUsedRatio": [0.25, 0.5],
        "baseFeePerBlobGas": ["0x0", "0x1", "0x1"],
        "blobGasUsedRatio": [0, 0.5],
    }
    assert await history("0x2", "latest") == newer
