"""Prepare a chain for a load: fetch the nonces, and deploy and fund what the mix needs."""

import asyncio
import math
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.chaos.clients import erc20, exchange
from flashblocks.chaos.clients.load_options import ERC20, SWAP, TRANSFER, LoadError, LoadOptions, LoadTarget
from flashblocks.chaos.clients.load_sender import Signer, Workload, submit
from flashblocks.chaos.clients.node import read_status
from flashblocks.chaos.clients.senders import Sender, SenderPool
from flashblocks.execution.primitives.signing import address_of
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.urls import url_origin

TRADERS_MAX = 2_000
"""Each swap has its own sender, up to this many. That is more than two full blocks hold."""
ENDLESS_FUNDS_S = 3_600
"""A load without a duration funds its traders for this long."""
RPC_ATTEMPTS_MAX = 40
RETRY_S = 0.25
DEPLOY_S_MAX = 30.0
POLL_RECEIPT_S = 0.05


async def prepare_workload(rpc: RpcClient, root: RpcClient, target: LoadTarget, options: LoadOptions) -> Workload:
    """Prepare the chain, and return the transactions to send. `root` has the node's status. Raises LoadError."""
    node = _Node(rpc)
    first_epoch = await _Node(root).epoch() if target.is_own_node else 0
    first_head = int(await node.call("eth_blockNumber"), 16)
    senders = SenderPool(target.chain_id, target.accounts, target.fees)
    for sender in senders.all:
        sender.nonce = int(await node.call("eth_getTransactionCount", sender.address, "pending"), 16)
    signers: dict[str, Signer] = {TRANSFER: _sign_transfer}
    traders: Sequence[Sender] = ()
    if ERC20 in options.mix:
        signers[ERC20] = partial(_sign_token_transfer, await _deploy_token(node, senders.all))
    if SWAP in options.mix:
        owner = senders.all[0]
        traders, wei_each = _throwaway_traders(target, options) if target.has_free_ether else (senders.all, 0)
        deployed = await exchange.deploy_exchange(owner, node.confirm)
        await exchange.prepare_traders(deployed, owner, traders, wei_each, node.confirm)
        signers[SWAP] = lambda sender, recipient: deployed.sign_swap(sender)
    return Workload(options.mix, signers, senders, traders, first_head, first_epoch, node.confirmed_in)


def _sign_transfer(sender: Sender, recipient: bytes) -> tuple[bytes, int]:
    return sender.sign(to=recipient, value=1)


def _sign_token_transfer(token: bytes, sender: Sender, recipient: bytes) -> tuple[bytes, int]:
    return sender.sign(to=token, data=erc20.transfer_calldata(recipient, 1), gas_limit=erc20.TRANSFER_GAS)


async def _deploy_token(node: _Node, holders: Sequence[Sender]) -> bytes:
    """Deploy a token, share its supply among `holders`, and return its address."""
    first = holders[0]
    raw, _ = first.sign(to=None, data=erc20.deployment_code(), gas_limit=erc20.DEPLOY_GAS)
    (receipt,) = await node.confirm([raw])
    token = bytes.fromhex(receipt["contractAddress"][2:])
    share = erc20.SUPPLY // len(holders)
    for other in holders[1:]:
        calldata = erc20.transfer_calldata(bytes.fromhex(other.address[2:]), share)
        raw, _ = first.sign(to=token, data=calldata, gas_limit=erc20.TRANSFER_GAS)
        await node.confirm([raw])
    return token


def _throwaway_traders(target: LoadTarget, options: LoadOptions) -> tuple[list[Sender], int]:
    """Return new accounts for the load's swaps, and the wei that each of them needs."""
    share = options.mix.count(SWAP) / len(options.mix)
    swaps = math.ceil(options.tps * (options.duration_s or ENDLESS_FUNDS_S) * share) + len(options.mix)
    keys = [os.urandom(32) for _ in range(min(swaps, TRADERS_MAX))]
    traders = [Sender(target.chain_id, data(address_of(key)), key.hex(), target.fees) for key in keys]
    return traders, (math.ceil(swaps / len(traders)) + 1) * exchange.SWAP_GAS * target.fees.max_fee_wei


class _Node:
    """Retries each call, because a drill may start its load during a fault. Raises LoadError at the limit."""

    def __init__(self, rpc: RpcClient) -> None:
        self._rpc = rpc
        self.confirmed_in = 0
        """The newest block with a confirmed transaction."""

    async def call(self, method: str, *params: Any) -> Any:
        """Return the result of a call."""
        return await self._with_retries(partial(self._rpc.call, method, *params))

    async def epoch(self) -> int:
        """Return the newest leader epoch that the node knows, or 0."""
        return int((await self._with_retries(partial(read_status, self._rpc))).get("epoch") or 0)

    async def confirm(self, transactions: Sequence[bytes]) -> list[dict[str, Any]]:
        """Send transactions, and return their receipts. Raises LoadError if one fails."""
        await asyncio.gather(
            *(self._with_retries(partial(submit, self._rpc, raw, is_resend=True)) for raw in transactions)
        )
        return [await self._wait_for_receipt(raw) for raw in transactions]

    async def _wait_for_receipt(self, raw: bytes) -> dict[str, Any]:
        transaction = data(keccak256(raw))
        deadline = time.monotonic() + DEPLOY_S_MAX
        while time.monotonic() < deadline:
            receipt = await self.call("eth_getTransactionReceipt", transaction)
            if receipt is not None:
                if int(receipt["status"], 16) != 1:
                    raise LoadError(f"preparing the load's contracts failed: {transaction} was reverted")
                self.confirmed_in = max(self.confirmed_in, int(receipt["blockNumber"], 16))
                return dict(receipt)
            await asyncio.sleep(POLL_RECEIPT_S)
        raise LoadError(f"no receipt within {DEPLOY_S_MAX:.0f} s while preparing the load's contracts")

    async def _with_retries(self, call: Callable[[], Awaitable[Any]]) -> Any:
        for _ in range(RPC_ATTEMPTS_MAX):
            try:
                return await call()
            except RpcNoResponse:
                failure = "is not responding"
            except RpcRejected as error:
                failure = f"rejects the load's preparation: {error}"
            await asyncio.sleep(RETRY_S)
        raise LoadError(f"the RPC endpoint at {url_origin(self._rpc.url)} {failure}")
