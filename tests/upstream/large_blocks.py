"""Transactions of 128 KB, with which a few users fill a block beyond the limits of upstream's programs."""

import asyncio

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keccak import keccak256
from tests.upstream.stack import USERS, VERIFIER, transfer

TRANSACTION_BYTES = 128_000
OTHER_USERS, SENDERS = USERS[:2], USERS[2:]


def large(number, first=0):
    """Return transactions of 128 KB. 20 fit into a request of op-node, 40 into one of rollup-boost, 46 into a block."""
    places = (divmod(each, len(SENDERS)) for each in range(first, first + number))
    return [transfer(SENDERS[sender], nonce, TRANSACTION_BYTES) for nonce, sender in places]


def hashes_of(transactions):
    return {data(keccak256(to_bytes(raw))) for raw in transactions}


async def send(stack, names, transactions):
    """Send all at once, and repeat each call that a busy program lets time out."""

    async def send_one(name, raw):
        async def is_accepted():
            try:
                return await stack.call(name, "eth_sendRawTransaction", raw)
            except RpcRejected as error:
                return "already known" in error.message or "nonce too low" in error.message

        await stack.until(is_accepted, f"{name} accepts a transaction")

    # rollup-boost forwards a transaction to its builder only once, and does not report a timeout.
    builders = [name.replace("rollup-boost", "builder") for name in names if name.endswith("rollup-boost")]
    for receivers in (names, builders):
        await asyncio.gather(*(send_one(name, raw) for name in receivers for raw in transactions))


async def next_block(stack):
    """Wait until a block is sealed, and return the number of the one that begins."""
    leader = await stack.leader()
    await stack.wait_for_head(leader, number := (await stack.head(leader))["number"] + 1)
    return number + 1


async def wait_until_published(stack, transactions, number):
    hashes = hashes_of(transactions)

    async def is_published():
        return len(hashes.intersection(each for *_, published in stack.flashblocks for each in published)) >= number

    await stack.until(is_published, f"{number} transactions are published")


async def wait_for_receipts(stack, transactions, owner=VERIFIER):
    for tx_hash in hashes_of(transactions):

        async def has_receipt(tx_hash=tx_hash):
            return await stack.call(f"{owner}/client", "eth_getTransactionReceipt", tx_hash)

        await stack.until(has_receipt, f"{owner} has sealed the transactions")
