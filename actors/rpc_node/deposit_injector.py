"""Injection of deposits into a development chain's next block, by sending them to every op-node, leader or not."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from secrets import token_bytes

import msgspec

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rpc_node.sender import RpcSender
from flashblocks.execution.primitives.transaction import encode_deposit
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

RESPONSE_S_MAX = 1.0
INCLUSION_S_MAX = 5.0
TRIES_MAX = 6
"""Half a minute in total. Retries cover a leader failing over to an op-node that missed the deposits."""


class Deposit(msgspec.Struct, frozen=True, kw_only=True):
    """An unsigned deposit transaction. Amounts are in wei; `mint` is newly created ether."""

    sender: bytes
    to: bytes | None
    mint: int = 0
    value: int = 0
    gas: int = 21_000
    data: bytes = b""


async def no_prerequisites(transactions: list[str]) -> list[str]:
    """Return no prerequisite deposits, as on any chain that is not a fork."""
    return []


class DepositInjector:
    """Injects deposits and waits for their preconfirmation. `prerequisites` returns deposits that must precede them."""

    def __init__(
        self,
        op_node_urls: Sequence[str],
        sender: RpcSender,
        platform: Platform,
        prerequisites: Callable[[list[str]], Awaitable[list[str]]] = no_prerequisites,
    ) -> None:
        self._prerequisites = prerequisites
        self._op_nodes = [platform.rpc_client(url, timeout_s=RESPONSE_S_MAX) for url in op_node_urls]
        self._sender = sender

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(client.close() for client in self._op_nodes))

    async def inject(self, *deposits: Deposit) -> list[str]:
        """Inject the deposits, and return their hashes once all are in a flashblock. Raise RpcError on failure."""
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
        raws = [*(to_bytes(raw) for raw in await self._prerequisites([data(raw) for raw in raws])), *raws]
        for _ in range(TRIES_MAX):
            responses = await asyncio.gather(*(self._send_to_op_node(op_node, raws) for op_node in self._op_nodes))
            rejection = next((response for response in responses if response), None)
            if rejection is not None:
                raise RpcError(SERVER_ERROR, rejection)
            if await self._sender.wait_for_inclusion(hashes[-1], INCLUSION_S_MAX):
                return [data(tx_hash) for tx_hash in hashes]
        raise RpcError(SERVER_ERROR, "no block included the deposit; check the cluster with: flashblocks status")

    async def _send_to_op_node(self, op_node: RpcClient, raws: list[bytes]) -> str:
        try:
            await op_node.call("flashblocks_forceDeposits", [data(raw) for raw in raws])
        except RpcRejected as rejected:
            return rejected.message
        except RpcNoResponse:
            pass  # a dead op-node is not the leader
        return ""
