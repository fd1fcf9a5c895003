"""Deposits that are in the next block, on a development chain: told to every op-node, whichever leads then."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from secrets import token_bytes

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.rpc_node.sender import RpcSender
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

ANSWER_S_MAX = 1.0
SHOWN_S_MAX = 5.0
TRIES_MAX = 6
"""Together half a minute: a leader may die in between, and its successor was not told."""


class Deposit(msgspec.Struct, frozen=True, kw_only=True):
    """What somebody does without having signed it; amounts in wei. `mint` is made out of nothing."""

    sender: bytes
    to: bytes | None
    mint: int = 0
    value: int = 0
    gas: int = 21_000
    data: bytes = b""


async def none(transactions: list[str]) -> list[str]:
    """What deposits need before them, on a chain that is no fork."""
    return []


class Forcing:
    """Has deposits executed, and waits until they are shown. `needs` gives what has to be there before them."""

    def __init__(
        self, op_node_urls: Sequence[str], sender: RpcSender, needs: Callable[[list[str]], Awaitable[list[str]]] = none
    ) -> None:
        self._needs = needs
        self._op_nodes = [RpcClient(url, timeout_s=ANSWER_S_MAX) for url in op_node_urls]
        self._sender = sender

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in self._op_nodes))

    async def force(self, *deposits: Deposit) -> list[str]:
        """Their hashes, when a flashblock has all of them. Raises RpcError."""
        raws = [
            encode_deposit(
                source_hash=token_bytes(32),
                sender=each.sender,
                to=each.to,
                mint=each.mint,
                value=each.value,
                gas_limit=each.gas,
                data=each.data,
            )
            for each in deposits
        ]
        hashes = [keccak256(raw) for raw in raws]
        raws = [*(to_bytes(raw) for raw in await self._needs([data(raw) for raw in raws])), *raws]
        for _ in range(TRIES_MAX):
            answers = await asyncio.gather(*(self._tell(op_node, raws) for op_node in self._op_nodes))
            refusal = next((answer for answer in answers if answer), None)
            if refusal is not None:
                raise RpcError(SERVER_ERROR, refusal)
            if await self._sender.until_shown(hashes[-1], SHOWN_S_MAX):
                return [data(tx_hash) for tx_hash in hashes]
        raise RpcError(SERVER_ERROR, "no block has taken it; see: flashblocks status")

    async def _tell(self, op_node: RpcClient, raws: list[bytes]) -> str:
        try:
            await op_node.call("flashblocks_forceDeposits", [data(raw) for raw in raws])
        except RpcRejected as refused:
            return refused.message
        except RpcNoResponse:
            pass  # one that is dead leads nobody
        return ""
