"""Whole systems on forks, in one process: what their users see, and what the forked chain is asked for."""

import asyncio
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from flashblocks.actors.cluster.forked_chain import bring_fork
from flashblocks.actors.cluster.plan import WHOLE_BLOCKS_S
from flashblocks.actors.fork.pinning import ForkOptions, fork
from flashblocks.actors.links.rpc_client import RpcClient, RpcRefused
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import SEQUENCER_FEE_VAULT
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.execution.replay import load_fixture
from flashblocks.wire.hexadecimal import data
from tests.execution.conftest import block_vectors  # noqa: F401
from tests.fork.exchange import ALICE, BOB, address_of, live_exchange
from tests.fork.live import LiveChain
from tests.fork.one_process import System, eventually, one_process
from tests.waiting import until

SOMEBODY = data(b"\x77" * 20)


class User:
    """Sends transactions as wallets do."""

    def __init__(self, system: System) -> None:
        self.system, self.call = system, system.rpc.call

    async def number(self, method: str, *params: Any) -> int:
        return int(await self.call(method, *params), 16)

    async def send(self, account: int, to: str, calldata: str = "0x", value: int = 0) -> dict[str, Any]:
        """Its receipt, when that is there."""
        return await self.receipt(await self.sent(account, to, calldata, value))

    async def sent(self, account: int, to: str, calldata: str = "0x", value: int = 0) -> str:
        """Its hash."""
        sender = TEST_ACCOUNTS[account]
        raw = sign_transaction(
            sender.private_key,
            chain_id=await self.number("eth_chainId"),
            nonce=await self.number("eth_getTransactionCount", data(sender.address), "pending"),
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
    """Of a chain that somebody else runs."""

    url: str


@asynccontextmanager
async def forked(
    live: LiveChain | Endpoint, directory: Path, *, offline: bool = False, **options: Any
) -> AsyncIterator[User]:
    """A system on a fork of `live`, with a first block."""
    now = int(time.time())
    whole_blocks = options.get("block_time_s") == WHOLE_BLOCKS_S
    wanted = ForkOptions(urls=(live.url,), directory=directory / "cache", offline=offline, whole_blocks=whole_blocks)
    made = await fork(wanted, now)
    data_dir = directory / f"data-{now}"
    bring_fork(data_dir, made, ())
    async with one_process(data_dir, now, **options) as system:
        user, first = User(system), int(made.genesis["number"], 16)

        await eventually(lambda: user.call("eth_getBlockByNumber", hex(first + 1), False))
        yield user


async def everybody_has(user: User, number: int) -> None:
    """The builder and the fallback client tell the same block, transaction by transaction."""
    clients = [user.system.components[f"sequencer-0/{name}"].client for name in ("builder", "fallback-el")]
    told = []
    for client in clients:
        rpc = RpcClient(client.rpc_server.url)
        told.append(await eventually(lambda rpc=rpc: rpc.call("eth_getBlockByNumber", hex(number), False)))
        await rpc.close()
    assert told[0]["transactions"] == told[1]["transactions"]
    assert len(set(told[0]["transactions"])) == len(told[0]["transactions"])


async def test_a_swap_on_the_live_chains_exchange(tmp_path: Path):
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path) as user:
        bob = address_of(BOB)
        token, question = exchange.balance_of(1, bob)

        async def owned() -> int:
            return await user.number("eth_call", {"to": token, "data": question}, "pending")

        assert await owned() == 0
        first = await user.send(BOB, *exchange.swap(10**18, bob))
        # 1 of 100 against 400, less 0.3 %: as the live chain's own router would say.
        assert first["status"] == "0x1"
        assert await owned() == 10**18 * 997 * 4 * 10**20 // (10**20 * 1000 + 10**18 * 997)
        asked = live.requests
        again = await user.send(BOB, *exchange.swap(10**18, bob))
        assert again["status"] == "0x1"
        assert live.requests == asked, "what was read once is in the chain"
        for receipt in (first, again):
            await everybody_has(user, int(receipt["blockNumber"], 16))


async def test_a_swap_where_every_block_is_whole(tmp_path: Path):
    """Five blocks a second: what is read comes into the block before the transaction that wants it."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path, block_time_s=WHOLE_BLOCKS_S) as user:
        token, question = exchange.balance_of(1, address_of(BOB))
        receipt = await user.send(BOB, *exchange.swap(10**18, address_of(BOB)))
        assert receipt["status"] == "0x1"
        assert await user.number("eth_call", {"to": token, "data": question}, "latest") > 0
        block = await user.call("eth_getBlockByNumber", receipt["blockNumber"], False)
        assert int(block["gasLimit"], 16) == live.header.gas_limit // 10
        asked = live.requests
        assert (await user.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        assert live.requests == asked


async def test_a_fork_of_a_chain_of_whole_blocks(tmp_path: Path):
    """As Base is one: its fork has the same gas in a second, in blocks of either kind."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path / "source", block_time_s=WHOLE_BLOCKS_S) as source:
        there = await source.call("eth_getBlockByNumber", "latest", False)
        endpoint = Endpoint(source.system.rpc_url)
        for block_time_s, shares in ((WHOLE_BLOCKS_S, 1), (2, 10)):
            async with forked(endpoint, tmp_path / str(shares), block_time_s=block_time_s) as user:
                receipt = await user.send(BOB, *exchange.swap(10**18, address_of(BOB)))
                assert receipt["status"] == "0x1"
                block = await user.call("eth_getBlockByNumber", receipt["blockNumber"], False)
                assert int(block["gasLimit"], 16) == int(there["gasLimit"], 16) * shares


async def test_the_second_time_without_a_network(tmp_path: Path):
    """As in CI: everything is on the disk that the first time needed, and the rest is refused with the reason."""
    exchange = live_exchange()
    async with exchange.live as live:
        async with forked(live, tmp_path, block_time_s=WHOLE_BLOCKS_S) as user:
            assert (await user.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        asked = live.requests
        async with forked(live, tmp_path, offline=True, block_time_s=WHOLE_BLOCKS_S) as user:
            assert (await user.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
            assert await user.call("eth_getTransactionReceipt", data(b"\x01" * 32)) is None
            with pytest.raises(RpcRefused, match="--fork-offline"):
                await user.call("eth_getBalance", data(b"\x78" * 20), "latest")
        assert live.requests == asked


async def test_the_example_swaps(tmp_path: Path):
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path) as user:
        options = {
            "--rpc": user.system.rpc_url,
            "--router": exchange.router,
            "--token": exchange.tokens[1],
            "--swaps": "3",
        }
        script = Path(__file__).parents[2] / "examples" / "fork" / "swap.py"
        command = [sys.executable, str(script), "--leader-lives", *(part for pair in options.items() for part in pair)]
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        said, _ = await process.communicate()
        assert process.returncode == 0
        assert b"every swap stayed where it was seen first" in said


async def test_contracts_of_a_recorded_block_of_op_sepolia(block_vectors: list[Path], tmp_path: Path):  # noqa: F811
    """They answer as then, and take new transactions."""
    async with LiveChain.before(load_fixture(block_vectors[0])) as live, forked(live, tmp_path) as user:
        assert await user.number("eth_chainId") == 11_155_420
        assert await user.number("eth_getBalance", data(SEQUENCER_FEE_VAULT), "latest") >= live.state.balance(
            SEQUENCER_FEE_VAULT
        )
        assert (await user.send(ALICE, SOMEBODY, value=5))["status"] == "0x1"
        assert await user.number("eth_getBalance", SOMEBODY, "latest") == 5


async def test_the_tools_of_a_development_chain(tmp_path: Path):
    """Being a rich holder nobody has the key of, and money out of nothing, for accounts that were never touched."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path, block_time_s=WHOLE_BLOCKS_S) as user:
        pool = data(exchange.pool)
        await user.call("anvil_setBalance", pool, hex(10**18))
        assert await user.number("eth_getBalance", pool, "pending") == 10**18
        await user.call("anvil_impersonateAccount", pool)
        token, transfer = exchange.transfer(1, SOMEBODY, 7)
        sent = await user.call(
            "eth_sendTransaction", {"from": pool, "to": token, "data": transfer, "gas": hex(200_000)}
        )
        assert (await user.receipt(sent))["status"] == "0x1"
        assert (
            await user.number("eth_call", dict(zip(("to", "data"), exchange.balance_of(1, SOMEBODY), strict=True))) == 7
        )


async def test_older_blocks_and_proofs_are_the_live_chains(tmp_path: Path):
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path, block_time_s=WHOLE_BLOCKS_S) as user:
        pinned = hex(live.header.number)
        assert (await user.call("eth_getBlockByNumber", pinned, False))["hash"] == data(live.header.hash)
        assert (await user.call("eth_getBlockByNumber", "earliest", False))["parentHash"] == data(live.header.hash)
        assert await user.number("eth_getBalance", data(exchange.pool), pinned) == 0
        assert (await user.call("eth_getBlockByHash", data(live.header.hash), False))["number"] == pinned
        assert await user.call("eth_getTransactionByHash", data(b"\x01" * 32)) is None
        logs = await user.call("eth_getLogs", {"fromBlock": pinned, "toBlock": "latest"})
        assert [log["blockNumber"] for log in logs[:3]] == [pinned] * 3
        assert (await user.call("anvil_nodeInfo"))["forkConfig"]["forkBlockNumber"] == live.header.number
        assert (await user.call("anvil_metadata"))["forkedNetwork"]["forkBlockHash"] == data(live.header.hash)
        receipt = await user.send(ALICE, SOMEBODY, value=1)
        traces = await user.call("debug_traceBlockByNumber", receipt["blockNumber"], {"tracer": "callTracer"})
        assert receipt["transactionHash"] in [trace["txHash"] for trace in traces]
        with pytest.raises(RpcRefused, match="no proof"):
            await user.call("eth_getProof", data(exchange.pool), [], "latest")
        alice = data(TEST_ACCOUNTS[ALICE].address)
        assert (await user.call("eth_getProof", alice, [], "latest"))["accountProof"]


async def test_an_endpoint_that_is_gone_keeps_nothing_else_waiting(tmp_path: Path):
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path, block_time_s=WHOLE_BLOCKS_S) as user:
        assert (await user.send(ALICE, SOMEBODY, value=1))["status"] == "0x1"
        live.refuses = lambda method: (-32000, "missing trie node ab (path )")
        with pytest.raises(RpcRefused, match="archive"):
            await user.call("eth_getBalance", data(b"\x78" * 20), "latest")
        assert (await user.send(ALICE, SOMEBODY, value=1))["status"] == "0x1"


async def test_a_fork_of_a_chain_of_our_own(tmp_path: Path):
    """Its RPC node is an endpoint like any other; what happened there is there, and what happens here is not."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path / "source") as source:
        assert (await source.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        token, question = exchange.balance_of(1, address_of(BOB))
        asked = {"to": token, "data": question}
        before = await source.number("eth_call", asked, "latest")
        async with forked(Endpoint(source.system.rpc_url), tmp_path / "fork") as user:
            assert await user.number("eth_call", asked, "latest") == before
            assert (await user.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
            assert await user.number("eth_call", asked, "latest") > before
            assert await source.number("eth_call", asked, "latest") == before


async def test_a_new_leader_asks_nobody(tmp_path: Path):
    """What the first leader read is in the chain: its successor goes on with it while every endpoint is silent."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path, groups=3) as user:
        first = await user.send(BOB, *exchange.swap(10**18, address_of(BOB)))
        assert first["status"] == "0x1"
        live.refuses = lambda method: (-32000, "missing trie node ab (path )")
        before = await until(lambda: user.system.leader, "a leader")
        await user.system.end(before)
        await until(lambda: user.system.leader not in (None, before), "another leader")
        asked = live.requests
        assert (await user.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        assert live.requests == asked
        again = await user.call("eth_getTransactionReceipt", first["transactionHash"])
        assert (again["blockNumber"], again["transactionIndex"]) == (first["blockNumber"], first["transactionIndex"])


async def test_others_are_preconfirmed_while_the_network_is_asked(tmp_path: Path):
    """A swap waits for an endpoint that does not answer yet; who needs nothing of it does not."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path) as user:
        first = await user.sent(BOB, data(TEST_ACCOUNTS[ALICE].address), value=1)
        await user.receipt(first)
        answering = live.pause()
        swap = await user.sent(BOB, *exchange.swap(10**18, address_of(BOB)))
        await eventually(answering.has_waited)
        for _ in range(3):
            assert (await user.send(ALICE, data(TEST_ACCOUNTS[BOB].address), value=1))["status"] == "0x1"
        assert await user.call("eth_getTransactionReceipt", swap) is None
        answering.go_on()
        assert (await user.receipt(swap))["status"] == "0x1"


async def test_snapshots_deposits_and_keys(tmp_path: Path):
    """A fork that may be taken back; a deposit from L1 to nobody known; and no key of the URL anywhere."""
    exchange = live_exchange()
    async with exchange.live as live, forked(live, tmp_path, rewindable=True, block_time_s=WHOLE_BLOCKS_S) as user:
        token, question = exchange.balance_of(1, address_of(BOB))
        snapshot = await user.call("evm_snapshot")
        assert (await user.send(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        assert await user.number("eth_call", {"to": token, "data": question}, "latest") > 0
        assert await user.call("evm_revert", snapshot)
        assert await user.number("eth_call", {"to": token, "data": question}, "latest") == 0
        op_node = user.system.components["sequencer-0/op-node"].server.url
        rpc = RpcClient(op_node)
        try:
            deposit = {"from": SOMEBODY, "to": data(b"\x79" * 20), "mint": hex(10**18), "value": hex(10**17)}
            await rpc.call("flashblocks_injectDeposit", deposit, timeout_s=30.0)
        finally:
            await rpc.close()
        await eventually(lambda: user.number("eth_getBalance", data(b"\x79" * 20), "latest"))
        assert await user.number("eth_getBalance", SOMEBODY, "latest") == 9 * 10**17
    for path in with_the_key(tmp_path):
        assert path.name == "fork.json" and path.stat().st_mode & 0o077 == 0


def with_the_key(directory: Path) -> list[Path]:
    """Files in which the key of the endpoint's URL stands."""
    return [path for path in directory.rglob("*") if path.is_file() and b"secret-key-1234" in path.read_bytes()]
