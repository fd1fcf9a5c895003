"""Transactions that fill a block of the default gas limit in each possible way, and a reader of every view of it."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from random import Random

import orjson
from websockets.asyncio.client import connect

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.chain_spec import TRANSACTION_GAS_MAX
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import request_object
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.sizes import DEFAULT_GAS_LIMIT, TRANSACTION_SIZE_BYTES_MAX
from tests.support.waiting import until

SENDERS = TEST_ACCOUNTS[2:]  # the simulator's wallets use the first two
BLOCK_TRANSACTIONS_MAX = DEFAULT_GAS_LIMIT // 21_000
USABLE_GAS = DEFAULT_GAS_LIMIT - 200_000  # the L1 attributes come first
LOGS_PER_TRANSACTION = 44_000  # as many as EIP-7825's gas cap allows
WAIT_S_MAX = 600
LOG_DATA_BYTES = 40_000  # more than zlib's window


def sign(account, *arguments, **fields):
    return sign_with_key(SENDERS[account].private_key, *arguments, **fields)


def sign_with_key(key, nonce=0, chain_id=DEFAULT_CHAIN_ID, tip=10**6, **fields):
    fees = {"max_fee_per_gas": 10**10, "max_priority_fee_per_gas": tip}
    return sign_transaction(key, chain_id=chain_id, nonce=nonce, **fees, **fields)


def hash_of(raw):
    return data(keccak256(raw))


def transfer(account, nonce=0, **fields):
    return sign(account, nonce, to=bytes(20), **fields)


def empty_logs(account, count=LOGS_PER_TRANSACTION, nonce=0, **fields):
    """Sign a creation that emits `count` logs, a multiple of 100, without topics and data."""
    code = f"61{count // 100:04x}5b" + "5f5fa0" * 100 + "600190038060035700"
    return sign(account, nonce, data=bytes.fromhex(code), gas_limit=60_000 + count * 37_930 // 100, **fields)


def random_logs(account, count=49, nonce=0, **fields):
    """Sign a creation whose logs each have `LOG_DATA_BYTES` that cannot be compressed."""
    code = "385f5f39" + f"61{LOG_DATA_BYTES:04x}5fa0" * count + "00"
    content = bytes.fromhex(code) + Random(account).randbytes(LOG_DATA_BYTES)
    gas_limit = 730_000 + count * (8 * LOG_DATA_BYTES + 400)
    return sign(account, nonce, data=content, gas_limit=max(gas_limit, 1_700_000), **fields)


def logs_block():
    last = (USABLE_GAS - 8 * TRANSACTION_GAS_MAX) // 380 // 100 * 100
    return [*(empty_logs(account) for account in range(8)), empty_logs(0, last, nonce=1)]


def log_data_block():
    return [*(random_logs(account) for account in range(8)), random_logs(0, 22, nonce=1)]


def calldata_block(chain_id=DEFAULT_CHAIN_ID):
    content = bytes(TRANSACTION_SIZE_BYTES_MAX - 120)
    gas = 21_000 + 10 * len(content)
    return [
        transfer(n % len(SENDERS), n // len(SENDERS), chain_id=chain_id, data=content, gas_limit=gas)
        for n in range(USABLE_GAS // gas)
    ]


def transfers_block():
    return [transfer(n % len(SENDERS), n // len(SENDERS)) for n in range(BLOCK_TRANSACTIONS_MAX - 10)]


FULL_BLOCKS = {"logs": logs_block, "log data": log_data_block, "calldata": calldata_block, "transfers": transfers_block}

SUBSCRIPTIONS = {
    "logs": ("logs", {}),
    "pendingLogs": ("pendingLogs", {}),
    "receipts": ("transactionReceipts",),
    "included": ("newFlashblockTransactions", True),
    "pending": ("newPendingTransactions", True),
    "flashblocks": ("newFlashblocks",),
    "heads": ("newHeads",),
}


def _summarize(name, result):
    """Return what identifies the logs or transactions of a notification. All of them would take gigabytes."""
    if name in ("logs", "pendingLogs"):
        return [(int(result["blockNumber"], 16), int(result["logIndex"], 16))]
    if name in ("receipts", "included"):
        receipts = result if name == "receipts" else [result]
        return [(each.get("transactionHash") or each["hash"], len(each["logs"])) for each in receipts]
    if name == "flashblocks":
        return [(int(result["number"], 16), len(result["transactions"]))]
    return [result["hash"]]


@asynccontextmanager
async def subscribed(url, names=tuple(SUBSCRIPTIONS)):
    """Subscribe on one WebSocket that is read promptly. Yield a function that returns a subscription's summaries."""
    received, by_id = defaultdict(list), {}
    async with connect(url, max_size=None, proxy=None, ping_interval=None) as connection:

        async def read():
            async for message in connection:
                content = orjson.loads(message)
                if "id" in content:
                    by_id[content["result"]] = content["id"]
                else:
                    name = by_id[content["params"]["subscription"]]
                    received[name] += _summarize(name, content["params"]["result"])

        def get(name):
            assert not reader.done(), f"the subscriber was closed: {reader.exception()}"
            return received[name]

        for name in names:
            await connection.send(orjson.dumps(request_object("eth_subscribe", *SUBSCRIPTIONS[name]) | {"id": name}))
        reader = asyncio.create_task(read())
        try:
            await until(lambda: len(by_id) == len(names), "the subscriptions exist")
            yield get
        finally:
            reader.cancel()
            await asyncio.wait([reader])


@asynccontextmanager
async def patient_client(url):
    client = RpcClient(url, timeout_s=WAIT_S_MAX)
    try:
        yield client
    finally:
        await client.close()


async def read_block(client, number):
    """Read a sealed block with every method, check that they agree, and return each transaction's number of logs."""
    name = hex(number)
    block = await client.call("eth_getBlockByNumber", name, True)
    hashes = [each["hash"] for each in block["transactions"]]
    input_size = sum(len(each["input"]) for each in block["transactions"])
    assert len((await client.call("eth_getBlockByHash", block["hash"], True))["transactions"]) == len(hashes)
    assert len(await client.call("debug_getRawBlock", name)) > input_size
    assert len(await client.call("debug_getRawReceipts", name)) == len(hashes)
    counts = {each["transactionHash"]: len(each["logs"]) for each in await client.call("eth_getBlockReceipts", name)}
    assert list(counts) == hashes
    for criteria in {"blockHash": block["hash"]}, {"fromBlock": name, "toBlock": name}:
        assert len(await client.call("eth_getLogs", criteria)) == sum(counts.values())
    largest = max(counts, key=counts.get)
    assert len((await client.call("eth_getTransactionReceipt", largest))["logs"]) == counts[largest]
    return counts
