"""The limits hold the largest valid input, as the production encoders write it."""

import inspect

import msgspec
import orjson
import pytest

from flashblocks.actors.links.jsonrpc.client import RESPONSE_SIZE_BYTES_MAX
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.websocket.frame_client import CLIENT_WRITE_BYTES_MAX
from flashblocks.actors.websocket_proxy.settings import Settings as ProxySettings
from flashblocks.execution.chain.store import RECORD_SIZE_BYTES_MAX
from flashblocks.execution.chain_spec import TRANSACTION_GAS_MAX
from flashblocks.execution.pool.pool import PoolLimits
from flashblocks.execution.primitives.receipt import Log
from flashblocks.execution.rpc.serialization import _log_json
from flashblocks.ingress.transaction_table import OutboxLimits
from flashblocks.op_node.payload_queue import QUEUE_BYTES_MAX
from flashblocks.raft.channel import MESSAGE_BYTES_MAX
from flashblocks.replicated_state.state import SEALED_BYTES_MAX
from flashblocks.rpc_node.filters import CHANGES_BYTES_MAX
from flashblocks.rpc_node.sent_transactions import SENT_TRANSACTIONS_MAX
from flashblocks.rpc_node.subscriptions import ANNOUNCED_TRANSACTIONS_MAX
from flashblocks.wire import sizes
from flashblocks.wire.flashblock import FlashblockLog, FlashblockMetadata, FlashblockReceipt, decode_body, encode_body
from flashblocks.wire.flashblock_json import encode_json
from tests.actors.links.websocket.helpers import flashblock_frame
from tests.support.extremes import BLOCK_TRANSACTIONS_MAX

HASH = "0x" + "00" * 32
BLOCK_LOG_DATA_BYTES_MAX = sizes.DEFAULT_GAS_LIMIT // 8
BLOCK_CONTENT_BYTES = sizes.BLOCK_CALLDATA_BYTES_MAX + BLOCK_LOG_DATA_BYTES_MAX * 6 // 10


def test_bounds_of_a_log_hold():
    def size_bytes(number, index, **more):
        numbers = dict.fromkeys(("blockNumber", "blockTimestamp"), hex(number)) | {"transactionIndex": hex(index)}
        location = {"blockHash": HASH, "transactionHash": HASH, **numbers, **more}
        return len(orjson.dumps(_log_json(Log(bytes(20), (), b""), location, index))) + len(",")

    assert sizes.LOG_JSON_BYTES_MIN + len("0x") <= size_bytes(0, 0)
    assert size_bytes(2**40, sizes.BLOCK_LOGS_MAX, blockTimestampMs=hex(2**50)) <= sizes.LOG_JSON_BYTES_MAX


@pytest.mark.parametrize(("receipts", "logs"), [(1, 1000), (1000, 0)])
def test_json_of_any_body_is_accepted(receipts, logs):
    receipt = FlashblockReceipt(2, 1, 21_000, (FlashblockLog(bytes(20), (), b""),) * logs)
    flashblock = decode_body(flashblock_frame(index=1).body)
    metadata = FlashblockMetadata(flashblock.number, {}, {n.to_bytes(32): receipt for n in range(receipts)})
    flashblock = msgspec.structs.replace(flashblock, metadata=metadata)
    growth = len(encode_json(flashblock)) / len(encode_body(flashblock))
    assert growth * sizes.BODY_SIZE_BYTES_MAX < sizes.JSON_BYTES_MAX


@pytest.mark.parametrize(
    ("needed", "limits"),
    [
        (sizes.TRANSACTION_SIZE_BYTES_MAX + TRANSACTION_GAS_MAX // 8, [sizes.ENTRY_CONTENT_BYTES_MAX]),
        (sizes.FRAME_SIZE_BYTES_MAX, [MESSAGE_BYTES_MAX, CLIENT_WRITE_BYTES_MAX]),
        (sizes.BLOCK_BYTES_MAX, [PoolLimits().size_bytes_max, OutboxLimits().size_bytes_max, QUEUE_BYTES_MAX]),
        (2 * sizes.BLOCK_BYTES_MAX + sizes.MIB, [ServerLimits().request_size_bytes_max]),
        (
            BLOCK_CONTENT_BYTES,
            [SEALED_BYTES_MAX, inspect.signature(ProxySettings).parameters["backlog_bytes_max"].default],
        ),
        (2 * BLOCK_CONTENT_BYTES, [RECORD_SIZE_BYTES_MAX, CHANGES_BYTES_MAX, sizes.BLOCK_JSON_BYTES_MAX]),
        (sizes.BLOCK_JSON_BYTES_MAX, [RESPONSE_SIZE_BYTES_MAX, ServerLimits().unread_bytes_max]),
        (
            BLOCK_TRANSACTIONS_MAX,
            [OutboxLimits().transactions_max, SENT_TRANSACTIONS_MAX, ANNOUNCED_TRANSACTIONS_MAX],
        ),
    ],
)
def test_limits_that_bound_memory_have_room_for_the_largest_input(needed, limits):
    assert needed <= min(limits)


def test_limits_of_the_protocol_are_those_of_every_release():
    assert (sizes.BODY_SIZE_BYTES_MAX, sizes.FRAME_SIZE_BYTES_MAX) == (8 * 2**20, 9 * 2**20)
