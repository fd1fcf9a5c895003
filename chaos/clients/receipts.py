"""The results of transactions, from a stream and from a node, in the form in which the checker compares them."""

from collections.abc import Sequence
from hashlib import sha256

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient
from flashblocks.chaos.history import ObservedBlock
from flashblocks.wire.dialects import OMITTED_HASH
from flashblocks.wire.flashblock import Flashblock, FlashblockReceipt
from flashblocks.wire.flashblock_json import parse_receipt
from flashblocks.wire.hexadecimal import WireError, data, to_bytes, to_object

RECEIPTS_S_MAX = 10.0
LOGS_DIGEST_CHARACTERS = 12


def summarize_receipt(receipt: FlashblockReceipt) -> str:
    """Return a short text that differs if the status, the gas or the logs do."""
    text = f"status {receipt.status}, cumulative gas {receipt.cumulative_gas_used}"
    if not receipt.logs:
        return text
    return f"{text}, logs {sha256(msgspec.msgpack.encode(receipt.logs)).hexdigest()[:LOGS_DIGEST_CHARACTERS]}"


def published_results(flashblock: Flashblock, hashes: Sequence[bytes]) -> tuple[str, tuple[str, ...]]:
    """Return `receipts_root` and `receipts` of a `FlashblockSeen`, given the hashes of its transactions."""
    root = flashblock.diff.receipts_root
    receipts = flashblock.metadata.receipts
    summaries = (summarize_receipt(receipts[tx_hash]) if tx_hash in receipts else "" for tx_hash in hashes)
    return "" if root == OMITTED_HASH else data(root), tuple(summaries) if receipts else ()


async def with_receipts(client: RpcClient, block: ObservedBlock) -> ObservedBlock:
    """Return the block with its receipts. Raises RpcRejected, RpcNoResponse or WireError."""
    response = await client.call("eth_getBlockReceipts", block.block_hash, timeout_s=RECEIPTS_S_MAX)
    receipts = [to_object(receipt, "receipt") for receipt in response] if isinstance(response, list) else []
    if tuple(data(to_bytes(receipt.get("transactionHash"), 32)) for receipt in receipts) != block.transactions:
        raise WireError(f"eth_getBlockReceipts did not return the receipts of block {block.number}")
    summaries = tuple(summarize_receipt(parse_receipt(receipt)) for receipt in receipts)
    return msgspec.structs.replace(block, receipts=summaries)
