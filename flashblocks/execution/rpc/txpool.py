"""The results of the `txpool_` methods, in geth's format."""

from collections.abc import Iterable, Mapping
from typing import Any

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.execution.rpc.serialization import transaction_json
from flashblocks.wire.hexadecimal import data

SenderContent = dict[str, dict[str, Any]]
"""One sender's transactions by kind (`pending` or `queued`) and nonce."""


def sender_content(transactions: Iterable[Transaction], first_missing_nonce: int) -> SenderContent:
    """Return the result of txpool_contentFrom. Transactions behind the nonce gap count as queued."""
    content: SenderContent = {"pending": {}, "queued": {}}
    for tx in transactions:
        content["pending" if tx.nonce < first_missing_nonce else "queued"][str(tx.nonce)] = transaction_json(tx)
    return content


def pool_content(senders: Mapping[bytes, SenderContent]) -> dict[str, Any]:
    """Return the result of txpool_content or txpool_inspect, given each sender's part."""
    return {
        kind: {data(sender): content[kind] for sender, content in senders.items() if content[kind]}
        for kind in ("pending", "queued")
    }


def sender_summary(content: SenderContent) -> SenderContent:
    """Return a sender's part of txpool_inspect, given its part of txpool_content."""
    return {kind: {nonce: _summary(tx) for nonce, tx in listed.items()} for kind, listed in content.items()}


def _summary(tx: dict[str, Any]) -> str:
    price, gas, value = (int(tx[name], 16) for name in ("gasPrice", "gas", "value"))
    return f"{tx['to'] or 'contract creation'}: {value} wei + {gas} gas × {price} wei"
