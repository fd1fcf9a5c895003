"""An in-process cluster on a fork of another chain, and a user who sends transactions to it."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.cluster.storage.forked_chain import install_fork
from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.wire.hexadecimal import data
from tests.fork.fake_endpoint import FakeEndpoint
from tests.fork.in_process_cluster import InProcessCluster, eventually, in_process_cluster

RECIPIENT = data(b"\x77" * 20)


class User:
    """Sends transactions as wallets do."""

    def __init__(self, system: InProcessCluster) -> None:
        self.system = system
        self.call = system.rpc.call

    async def call_int(self, method: str, *params: Any) -> int:
        return int(await self.call(method, *params), 16)

    async def send_and_wait(self, account: int, to: str, calldata: str = "0x", value: int = 0) -> dict[str, Any]:
        """Send a transaction and wait for its receipt."""
        return await self.receipt(await self.submit(account, to, calldata, value))

    async def submit(self, account: int, to: str, calldata: str = "0x", value: int = 0) -> str:
        """Sign and send a transaction, and return its hash."""
        sender = TEST_ACCOUNTS[account]
        raw = sign_transaction(
            sender.private_key,
            chain_id=await self.call_int("eth_chainId"),
            nonce=await self.call_int("eth_getTransactionCount", data(sender.address), "pending"),
            to=bytes.fromhex(to[2:]),
            data=bytes.fromhex(calldata[2:]),
            value=value,
            gas_limit=21_000 if calldata == "0x" else 1_000_000,
            max_fee_per_gas=10**11,
            max_priority_fee_per_gas=10**5,
        )
        return str(await self.call("eth_sendRawTransaction", data(raw)))

    async def receipt(self, tx_hash: str) -> dict[str, Any]:
        receipt: dict[str, Any] = await eventually(lambda: self.call("eth_getTransactionReceipt", tx_hash))
        return receipt


class Endpoint(NamedTuple):
    """The URL of a chain that is served by another cluster."""

    url: str


@asynccontextmanager
async def forked_cluster(
    live: FakeEndpoint | Endpoint, directory: Path, *, offline: bool = False, block: str = "", **options: Any
) -> AsyncIterator[User]:
    """Run a cluster on a fork of `live`, and wait for its first block."""
    now = int(time.time())
    single_flashblock = options.get("block_time_s") == SINGLE_FLASHBLOCK_BLOCK_TIME_S
    wanted = ForkOptions(
        urls=(live.url,),
        directory=directory / "cache",
        offline=offline,
        block=block,
        chain_id=options.get("chain_id"),
        single_flashblock=single_flashblock,
    )
    prepared = await prepare_fork(wanted, now)
    data_dir = directory / f"data-{now}"
    install_fork(data_dir, prepared, ())
    async with in_process_cluster(data_dir, now, **options) as system:
        user = User(system)
        first = int(prepared.genesis["number"], 16)

        await eventually(lambda: user.call("eth_getBlockByNumber", hex(first + 1), False))
        yield user
