"""Filling in of missing transaction fields, for `eth_fillTransaction` and for the node's unlocked accounts."""

from typing import Any

import msgspec
import orjson

from flashblocks.actors.execution.rpc.calls import RpcCalls
from flashblocks.actors.execution.rpc.reads import RpcReads
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.execution.chain_spec import ChainSpec
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.validation import describe_live_chain_id
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.primitives.transaction import (
    DYNAMIC_FEE_TYPE,
    LEGACY_TYPE,
    SET_CODE_TYPE,
    decode_transaction,
)
from flashblocks.execution.rpc.arguments import parse_call_arguments
from flashblocks.execution.rpc.serialization import transaction_json
from flashblocks.wire.hexadecimal import data, to_int, to_object
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

REQUEST_BYTES_MAX = 512 * 1024
"""Maximum JSON size of a transaction request. No pool accepts a transaction above 128 KiB."""


class FilledTransaction(msgspec.Struct, frozen=True):
    """A completed transaction request. `fields` are arguments of `sign_transaction`; `nonce` is None if omitted."""

    sender: bytes
    nonce: int | None
    fields: dict[str, Any]


class TransactionFiller:
    """Fills in gas, fees and nonce, for `eth_fillTransaction` and for signing with the node's keys."""

    def __init__(self, spec: ChainSpec, reads: RpcReads, calls: RpcCalls) -> None:
        self._chain_id = spec.chain_id
        self._live_chain = spec.live_chain
        self._reads = reads
        self._calls = calls

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {"eth_fillTransaction": self.fill_transaction}

    async def fill_transaction(self, transaction: Any) -> dict[str, Any]:
        """eth_fillTransaction: return the unsigned transaction as `{raw, tx}`, for the caller to sign."""
        filled = await self.fill(transaction, bytes(20))
        raw = sign_transaction(None, nonce=await self.resolve_nonce(filled), **filled.fields)
        return {"raw": data(raw), "tx": unmined_transaction_json(raw, filled.sender)}

    async def resolve_nonce(self, filled: FilledTransaction) -> int:
        """Return the requested nonce, or the sender's pending nonce if the request had none."""
        if filled.nonce is not None:
            return filled.nonce
        return to_int(await self._reads.nonce(data(filled.sender), "pending"), "nonce")

    async def fill(self, transaction: Any, default_sender: bytes) -> FilledTransaction:
        """Fill in every missing field except the nonce. Raise RpcError or WireError if the request is invalid."""
        given = to_object(transaction, "transaction")
        if len(orjson.dumps(given)) > REQUEST_BYTES_MAX:
            raise RpcError(SERVER_ERROR, "oversized data")
        fields = parse_call_arguments(transaction)
        sender = fields.pop("sender", default_sender)
        if given.get("chainId") is not None and (chain_id := to_int(given["chainId"], "chainId")) != self._chain_id:
            text = f"chainId does not match node's (have={given['chainId']}, want={self._chain_id})"
            if self._live_chain is not None and self._live_chain.chain_id == chain_id:
                text += f"; {describe_live_chain_id(self._chain_id, self._live_chain)}"
            raise RpcError(INVALID_PARAMS, text)
        price = fields.pop("gas_price", None)
        wanted_tip = fields.pop("tip", None)
        kind = DYNAMIC_FEE_TYPE
        if given.get("maxFeePerGas") is None and wanted_tip is not None:
            price = None
        if price is not None and wanted_tip is not None and wanted_tip > price:
            raise RpcError(SERVER_ERROR, f"maxFeePerGas ({price}) < maxPriorityFeePerGas ({wanted_tip})")
        if fields.get("authorization_list"):
            kind = SET_CODE_TYPE
        elif given.get("gasPrice") is not None and wanted_tip is None:
            kind = LEGACY_TYPE
        tip = to_int(given.get("maxPriorityFeePerGas") or await self._reads.max_priority_fee(), "maxPriorityFeePerGas")
        if price is None:
            price = 2 * to_int(await self._reads.gas_price()) + tip
        gas = fields.pop("gas", None)
        if gas is None:
            message = {**given, "from": data(sender), "maxPriorityFeePerGas": None}
            gas = to_int(await self._calls.estimate_gas(message, "pending"))
        nonce = given.get("nonce")
        prices = {"max_fee_per_gas": price, "max_priority_fee_per_gas": min(tip, price)}
        return FilledTransaction(
            sender,
            None if nonce is None else to_int(nonce, "nonce"),
            {**fields, **prices, "gas_limit": gas, "kind": kind, "chain_id": self._chain_id},
        )


def unmined_transaction_json(raw: bytes, sender: bytes) -> dict[str, Any]:
    """Return the JSON of a locally built transaction that is in no block. Raise RpcError if it is malformed."""
    try:
        tx = decode_transaction(raw)
    except InvalidTransaction as error:
        raise RpcError(SERVER_ERROR, str(error)) from None
    tx._sender = sender
    return transaction_json(tx)
