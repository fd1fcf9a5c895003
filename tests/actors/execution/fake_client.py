"""A fake execution client for ingress tests, with the real transaction pool."""

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import structlog
from eth_account import Account

from flashblocks.actors.execution.pool_intake import PoolIntake
from flashblocks.actors.links.jsonrpc.server import ExtraPaths
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.transaction_link import ForwardingEndpoint
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.pool.pool import TransactionPool
from flashblocks.execution.pool.validation import PoolHead, decode_for_pool
from flashblocks.execution.primitives.transaction import Transaction, recover_sender
from flashblocks.ingress.routing import PoolAge
from flashblocks.wire import transactions as handover
from flashblocks.wire.hexadecimal import data, quantity, to_bytes
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.keccak import keccak256

LOG = structlog.get_logger()
KEY = TEST_ACCOUNTS[0].private_key


def signed_transfer_hex(nonce: int = 0, **changes: Any) -> str:
    fields = {
        "chainId": 901,
        "nonce": nonce,
        "gas": 21_000,
        "maxFeePerGas": 10**9,
        "maxPriorityFeePerGas": 1_000,
        "to": "0x" + "22" * 20,
        "value": 5,
        "type": 2,
    } | changes
    return data(bytes(Account.sign_transaction(fields, KEY).raw_transaction))


class FakeExecutionClient:
    """The parts of an execution client that the ingress uses: a pool, genesis accounts and sealed blocks by number."""

    def __init__(
        self, port: int = 0, *, linked: bool = True, secret: bytes | None = None, platform: Platform = REAL_PLATFORM
    ) -> None:
        self.spec, self.genesis, self.state = load_genesis(default_genesis())
        self.pool = TransactionPool(self.spec, PoolHead.from_header(self.spec, self.genesis.header, self.state))
        self.recovered = 0
        self._now = platform.monotonic
        self.age = PoolAge(None)
        intake = PoolIntake(self.pool, self.recover, lambda tx_hash: None, trust_senders=secret is not None)
        self.blocks: list[list[str]] = [[]]
        self.forwarding = ForwardingEndpoint(intake.receive, secret, dropped=lambda: self.pool.drop_reasons)
        self.pool.on_dropped = self.forwarding.notify_dropped
        self.server = platform.rpc_server(
            "127.0.0.1",
            port,
            {
                "eth_chainId": self.chain_id,
                "eth_blockNumber": self.block_number,
                "eth_getBlockByNumber": self.block,
                "eth_getBlockByHash": self.block_by_hash,
                "eth_getTransactionCount": self.nonce,
                "txpool_contentFrom": self.content_from,
                "eth_getBalance": self.balance,
                "flashblocks_status": self.status,
                "eth_sendRawTransaction": self.send,
            },
            name="fake execution client",
            log=LOG,
            paths=ExtraPaths(links={handover.PATH: self.forwarding} if linked else {}),
        )

    async def start(self) -> None:
        await self.server.start()

    async def run(self) -> None:
        await asyncio.Event().wait()

    async def recover(self, transactions: Sequence[Transaction]) -> None:
        self.recovered += len(transactions)
        for transaction in transactions:
            recover_sender(transaction)

    async def drop(self, tx_hash: str) -> bool:
        """Drop a transaction, like a real client's admin_dropTransaction."""
        return bool(self.pool.drop_by_operator((to_bytes(tx_hash),)))

    def announce_building(self) -> None:
        self.age.on_building(self._now())
        self.forwarding.notify_building()

    async def status(self) -> dict[str, Any]:
        return {"pool_age": self.age.describe(self._now())}

    async def chain_id(self) -> str:
        return quantity(self.spec.chain_id)

    async def block_number(self) -> str:
        return quantity(len(self.blocks) - 1)

    async def block(self, tag: str, full: bool) -> dict[str, Any] | None:
        if tag in ("safe", "finalized"):
            return None
        number = len(self.blocks) - 1 if tag == "latest" else int(tag, 16)
        header = self.genesis.header
        return {
            "number": quantity(number),
            "hash": self._block_hash(number),
            "parentHash": self._block_hash(number - 1),
            "gasLimit": quantity(header.gas_limit),
            "baseFeePerGas": quantity(header.base_fee_per_gas),
            "transactions": self.blocks[number],
        }

    async def block_by_hash(self, block_hash: str, full: bool) -> dict[str, Any] | None:
        number = next((each for each in range(len(self.blocks)) if self._block_hash(each) == block_hash), None)
        return None if number is None else await self.block(quantity(number), full)

    def _block_hash(self, number: int) -> str:
        return data(keccak256(repr(self.blocks[: number + 1]).encode()) if number else self.genesis.hash)

    async def nonce(self, address: str, tag: str) -> str:
        sender = to_bytes(address)
        return quantity(self.pool.next_nonce(sender) if tag == "pending" else self.state.nonce(sender))

    async def content_from(self, address: str) -> dict[str, Any]:
        return {"queued": {str(each.nonce): {} for each in self.pool.queue(to_bytes(address))}}

    async def balance(self, address: str, tag: str) -> str:
        return quantity(self.state.balance(to_bytes(address)))

    async def send(self, encoded: str) -> str:
        try:
            transaction = decode_for_pool(to_bytes(encoded))
            self.pool.add(transaction, time.monotonic())
        except InvalidTransaction as error:
            raise RpcError(-32000, str(error)) from None
        return data(transaction.hash)
