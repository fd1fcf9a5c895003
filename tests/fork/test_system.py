"""In-process clusters on forks: what their users see, and which requests reach the live chain."""

import asyncio
import re
import sys
import time
from pathlib import Path

import pytest

from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.execution.rpc.pre_fork_proxy import ROUTES
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.fees import SEQUENCER_FEE_VAULT
from flashblocks.execution.block.genesis_files import read_alloc
from flashblocks.execution.replay import load_fixture
from flashblocks.wire.hexadecimal import data
from tests.execution.conftest import block_vectors  # noqa: F401
from tests.fork.exchange import ALICE, BOB, address_of, live_exchange
from tests.fork.fake_endpoint import FakeEndpoint
from tests.fork.forked_chain import RECIPIENT, Endpoint, User, forked_cluster
from tests.fork.in_process_cluster import eventually, in_process_cluster
from tests.support.waiting import until

YEAR_S = 365 * 86_400
NAMES_NO_BLOCK = re.compile(
    r"""(admin|anvil|evm|flashblocks|hardhat|net|op|personal|tenderly|txpool|web3)_.*
    | base_(meter.*|transactionStatus)
    | eth_(accounts|baseFee|blobBaseFee|blockNumber|capabilities|chainId|coinbase|config|gasPrice|maxPriorityFeePerGas)
    | eth_(fillTransaction|requestAccounts|sendRawTransactionSync|send.*Transaction|sign.*|syncing)
    | eth_(getFilterChanges|getFilterLogs|newBlockFilter|newFilter|newPendingTransactionFilter|uninstallFilter)""",
    re.VERBOSE,
)
"""The rpc-node's methods that need no route to the live chain."""


async def assert_clients_agree(user: User, number: int) -> None:
    """Assert that the builder and the fallback EL have the same transactions in this block."""
    clients = [user.system.components[f"sequencer-0/{name}"].client for name in ("builder", "fallback-el")]
    blocks = []
    for client in clients:
        rpc = RpcClient(client.rpc_server.url)
        blocks.append(await eventually(lambda rpc=rpc: rpc.call("eth_getBlockByNumber", hex(number), False)))
        await rpc.close()
    assert blocks[0]["transactions"] == blocks[1]["transactions"]
    assert len(set(blocks[0]["transactions"])) == len(blocks[0]["transactions"])


@pytest.mark.extended
async def test_swap_on_a_forked_exchange(tmp_path: Path):
    exchange = live_exchange()
    async with exchange.live as live, forked_cluster(live, tmp_path) as user:
        bob = address_of(BOB)
        token, balance_call = exchange.balance_of(1, bob)

        async def owned() -> int:
            return await user.call_int("eth_call", {"to": token, "data": balance_call}, "pending")

        assert await owned() == 0
        first = await user.send_and_wait(BOB, *exchange.swap(10**18, bob))
        # 1 ether into reserves of 100 and 400, less the 0.3 % fee, as on the live chain.
        assert first["status"] == "0x1"
        assert await owned() == 10**18 * 997 * 4 * 10**20 // (10**20 * 1000 + 10**18 * 997)
        requests_before = live.requests
        again = await user.send_and_wait(BOB, *exchange.swap(10**18, bob))
        assert again["status"] == "0x1"
        assert live.requests == requests_before, "fetched state is in the chain and is not fetched again"
        for receipt in (first, again):
            await assert_clients_agree(user, int(receipt["blockNumber"], 16))


@pytest.mark.extended
async def test_swap_with_single_flashblock_blocks(tmp_path: Path):
    """With five blocks a second, fetched state still enters the block before the transaction that needs it."""
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user,
    ):
        token, balance_call = exchange.balance_of(1, address_of(BOB))
        receipt = await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB)))
        assert receipt["status"] == "0x1"
        assert await user.call_int("eth_call", {"to": token, "data": balance_call}, "latest") > 0
        block = await user.call("eth_getBlockByNumber", receipt["blockNumber"], False)
        assert int(block["gasLimit"], 16) == live.header.gas_limit // 10
        requests_before = live.requests
        assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        assert live.requests == requests_before


@pytest.mark.extended
async def test_fork_of_single_flashblock_chain_keeps_gas_per_second(tmp_path: Path):
    """A fork of a chain like Base has the same gas per second with either block time."""
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path / "source", block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as source,
    ):
        source_block = await source.call("eth_getBlockByNumber", "latest", False)
        endpoint = Endpoint(source.system.rpc_url)
        for block_time_s, shares in ((SINGLE_FLASHBLOCK_BLOCK_TIME_S, 1), (2, 10)):
            async with forked_cluster(endpoint, tmp_path / str(shares), block_time_s=block_time_s) as user:
                receipt = await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB)))
                assert receipt["status"] == "0x1"
                block = await user.call("eth_getBlockByNumber", receipt["blockNumber"], False)
                assert int(block["gasLimit"], 16) == int(source_block["gasLimit"], 16) * shares


@pytest.mark.extended
async def test_offline_fork_uses_only_the_cache(tmp_path: Path):
    """As in CI: the first run cached all that it needed, and other reads are rejected with the reason."""
    exchange = live_exchange()
    async with exchange.live as live:
        async with forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
            assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        requests_before = live.requests
        async with forked_cluster(live, tmp_path, offline=True, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user:
            assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
            assert await user.call("eth_getTransactionReceipt", data(b"\x01" * 32)) is None
            with pytest.raises(RpcRejected, match="--fork-offline"):
                await user.call("eth_getBalance", data(b"\x78" * 20), "latest")
        assert live.requests == requests_before


@pytest.mark.extended
async def test_swap_example_runs(tmp_path: Path):
    exchange = live_exchange()
    async with exchange.live as live, forked_cluster(live, tmp_path) as user:
        options = {
            "--rpc": user.system.rpc_url,
            "--router": exchange.router,
            "--token": exchange.tokens[1],
            "--swaps": "3",
        }
        script = Path(__file__).parents[2] / "examples" / "fork" / "swap.py"
        command = [sys.executable, str(script), "--leader-lives", *(part for pair in options.items() for part in pair)]
        process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
        output, _ = await process.communicate()
        assert process.returncode == 0
        assert b"every swap kept its preconfirmed position" in output


@pytest.mark.extended
async def test_contracts_of_a_recorded_block_of_op_sepolia(block_vectors: list[Path], tmp_path: Path):  # noqa: F811
    """The recorded contracts return their original state and accept new transactions."""
    async with (
        FakeEndpoint.from_fixture(load_fixture(block_vectors[0])) as live,
        forked_cluster(live, tmp_path) as user,
    ):
        assert await user.call_int("eth_chainId") == 31_337
        assert await user.call_int("eth_getBalance", data(SEQUENCER_FEE_VAULT), "latest") >= live.state.balance(
            SEQUENCER_FEE_VAULT
        )
        assert (await user.send_and_wait(ALICE, RECIPIENT, value=5))["status"] == "0x1"
        assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 5


@pytest.mark.extended
async def test_dev_methods_work_on_untouched_accounts(tmp_path: Path):
    """Impersonation and anvil_setBalance work for accounts that were never imported."""
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user,
    ):
        pool = data(exchange.pool)
        await user.call("anvil_setBalance", pool, hex(10**18))
        assert await user.call_int("eth_getBalance", pool, "pending") == 10**18
        await user.call("anvil_impersonateAccount", pool)
        token, transfer = exchange.transfer(1, RECIPIENT, 7)
        sent = await user.call(
            "eth_sendTransaction", {"from": pool, "to": token, "data": transfer, "gas": hex(200_000)}
        )
        assert (await user.receipt(sent))["status"] == "0x1"
        assert (
            await user.call_int("eth_call", dict(zip(("to", "data"), exchange.balance_of(1, RECIPIENT), strict=True)))
            == 7
        )


@pytest.mark.release
@pytest.mark.parametrize("block_time_s", [2, SINGLE_FLASHBLOCK_BLOCK_TIME_S])
async def test_state_edits_keep_the_unfetched_state_of_an_account(tmp_path: Path, block_time_s: float):
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path, block_time_s=block_time_s, rewindable=True) as user,
    ):

        async def tokens(token: int, holder: str) -> int:
            to, calldata = exchange.balance_of(token, holder)
            return await user.call_int("eth_call", {"to": to, "data": calldata}, "latest")

        pool = data(exchange.pool)
        token, transfer = exchange.transfer(1, address_of(BOB), 7)
        snapshot = await user.call("evm_snapshot")
        reserve = await tokens(1, pool)
        await user.call("anvil_dealERC20", pool, token, "0x0")
        assert (reserve > 0, await tokens(1, pool)) == (True, 0), "a written zero must not count as unfetched"
        await user.call("anvil_dealERC20", RECIPIENT, token, "0x9")
        await user.call("eth_sendUnsignedTransaction", {"from": RECIPIENT, "to": token, "data": transfer})
        assert await tokens(1, RECIPIENT) == 2
        slot = next(each for each in range(16) if live.state.storage(exchange.pool, each))
        await user.call("anvil_setCode", pool, "0x00")
        await user.call("anvil_setStorageAt", pool, "0xff", data((5).to_bytes(32)))
        await user.call("anvil_setBalance", pool, hex(2**256 - 1))
        stored = await user.call_int("eth_getStorageAt", pool, hex(slot), "latest")
        assert stored == live.state.storage(exchange.pool, slot)
        dumped = read_alloc(await user.call("anvil_dumpState"))[pool]
        assert (int(dumped["balance"], 16), dumped["code"], len(dumped["storage"])) == (2**256 - 1, "0x00", 1)
        assert await user.call_int("eth_getTransactionCount", pool, "latest") == live.state.nonce(exchange.pool)
        assert await user.call("evm_revert", snapshot)
        assert await tokens(1, pool) == reserve


@pytest.mark.release
async def test_time_methods_work_on_a_fork_and_after_its_restart(tmp_path: Path):
    async def jump_and_send(user: User) -> int:
        """Move the time by two years with both methods, and return the newest timestamp."""

        async def time_of(block: str) -> int:
            return int((await user.call("eth_getBlockByNumber", block, False))["timestamp"], 16)

        wanted = await time_of("latest") + YEAR_S
        await user.call("evm_setNextBlockTimestamp", wanted)
        receipt = await user.send_and_wait(ALICE, *exchange.transfer(1, address_of(BOB), 7))
        assert (receipt["status"], await time_of(receipt["blockNumber"])) == ("0x1", wanted)
        await user.call("evm_increaseTime", YEAR_S)
        await user.call("hardhat_mine", 1, 1)
        reached = await time_of("latest")
        assert wanted + YEAR_S <= reached < wanted + 2 * YEAR_S
        return reached

    exchange = live_exchange()
    async with exchange.live as live:
        async with forked_cluster(live, tmp_path, rewindable=True) as user:
            reached = await jump_and_send(user)
        (data_dir,) = await asyncio.to_thread(lambda: list(tmp_path.glob("data-*")))
        async with in_process_cluster(data_dir, int(time.time()), rewindable=True) as system:
            await system.rpc.call("evm_mine")
            assert reached + 2 * YEAR_S < await jump_and_send(User(system)) < reached + 3 * YEAR_S


@pytest.mark.extended
async def test_pre_fork_queries_are_forwarded_and_unimported_state_has_no_proof(tmp_path: Path):
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user,
    ):
        pinned = hex(live.header.number)
        assert (await user.call("eth_getBlockByNumber", pinned, False))["hash"] == data(live.header.hash)
        served = user.system.components["rpc-0/rpc-node"].server.methods
        assert {name for name in served if not NAMES_NO_BLOCK.fullmatch(name)} == set(ROUTES), (
            "add each method that names a block or a transaction to ROUTES, and any other to NAMES_NO_BLOCK"
        )
        first = await user.call("eth_getBlockByNumber", hex(live.header.number + 1), False)
        assert first["parentHash"] == data(live.header.hash)
        assert await user.call_int("eth_getBalance", data(exchange.pool), pinned) == 0
        assert (await user.call("eth_getBlockByHash", data(live.header.hash), False))["number"] == pinned
        assert await user.call("eth_getTransactionByHash", data(b"\x01" * 32)) is None
        logs = await user.call("eth_getLogs", {"fromBlock": pinned, "toBlock": "latest"})
        assert [log["blockNumber"] for log in logs[:3]] == [pinned] * 3
        assert (await user.call("anvil_nodeInfo"))["forkConfig"]["forkBlockNumber"] == live.header.number
        assert (await user.call("anvil_metadata"))["forkedNetwork"]["forkBlockHash"] == data(live.header.hash)
        receipt = await user.send_and_wait(ALICE, RECIPIENT, value=1)
        traces = await user.call("debug_traceBlockByNumber", receipt["blockNumber"], {"tracer": "callTracer"})
        assert receipt["transactionHash"] in [trace["txHash"] for trace in traces]
        with pytest.raises(RpcRejected, match="no proof"):
            await user.call("eth_getProof", data(exchange.pool), [], "latest")
        alice = data(TEST_ACCOUNTS[ALICE].address)
        assert (await user.call("eth_getProof", alice, [], "latest"))["accountProof"]


@pytest.mark.extended
async def test_failed_endpoint_does_not_block_other_transactions(tmp_path: Path):
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user,
    ):
        assert (await user.send_and_wait(ALICE, RECIPIENT, value=1))["status"] == "0x1"
        live.error_for = lambda method: (-32000, "missing trie node ab (path )")
        with pytest.raises(RpcRejected, match="archive"):
            await user.call("eth_getBalance", data(b"\x78" * 20), "latest")
        assert (await user.send_and_wait(ALICE, RECIPIENT, value=1))["status"] == "0x1"


@pytest.mark.extended
async def test_forks_a_flashblocks_chain(tmp_path: Path):
    """An rpc-node works as a fork endpoint. The fork sees the source's state, and the source is unaffected."""
    exchange = live_exchange()
    async with exchange.live as live, forked_cluster(live, tmp_path / "source") as source:
        assert (await source.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        token, balance_call = exchange.balance_of(1, address_of(BOB))
        balance_query = {"to": token, "data": balance_call}
        before = await source.call_int("eth_call", balance_query, "latest")
        async with forked_cluster(Endpoint(source.system.rpc_url), tmp_path / "fork") as user:
            assert await user.call_int("eth_call", balance_query, "latest") == before
            assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
            assert await user.call_int("eth_call", balance_query, "latest") > before
            assert await source.call_int("eth_call", balance_query, "latest") == before


@pytest.mark.extended
async def test_new_leader_needs_no_endpoint_for_imported_state(tmp_path: Path):
    """State fetched by the first leader is in the chain, so its successor continues while all endpoints fail."""
    exchange = live_exchange()
    async with exchange.live as live, forked_cluster(live, tmp_path, groups=3) as user:
        first = await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB)))
        assert first["status"] == "0x1"
        live.error_for = lambda method: (-32000, "missing trie node ab (path )")
        before = await until(lambda: user.system.leader, "a leader")
        await user.system.stop_group(before)
        await until(lambda: user.system.leader not in (None, before), "another leader")
        requests_before = live.requests
        assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        assert live.requests == requests_before
        again = await user.call("eth_getTransactionReceipt", first["transactionHash"])
        assert (again["blockNumber"], again["transactionIndex"]) == (first["blockNumber"], first["transactionIndex"])


@pytest.mark.extended
async def test_other_transactions_are_preconfirmed_during_a_prefetch(tmp_path: Path):
    """A swap waits for a stalled endpoint, while transactions that need no fork state do not."""
    exchange = live_exchange()
    async with exchange.live as live, forked_cluster(live, tmp_path) as user:
        first = await user.submit(BOB, data(TEST_ACCOUNTS[ALICE].address), value=1)
        await user.receipt(first)
        pause = live.pause()
        swap = await user.submit(BOB, *exchange.swap(10**18, address_of(BOB)))
        await eventually(pause.has_blocked_request)
        for _ in range(3):
            assert (await user.send_and_wait(ALICE, data(TEST_ACCOUNTS[BOB].address), value=1))["status"] == "0x1"
        assert await user.call("eth_getTransactionReceipt", swap) is None
        pause.resume()
        assert (await user.receipt(swap))["status"] == "0x1"


@pytest.mark.extended
async def test_snapshots_and_deposits_work_and_the_api_key_stays_private(tmp_path: Path):
    """A rewindable fork reverts snapshots and takes an L1 deposit to a new account. Only fork.json has the API key."""
    exchange = live_exchange()
    async with (
        exchange.live as live,
        forked_cluster(live, tmp_path, rewindable=True, block_time_s=SINGLE_FLASHBLOCK_BLOCK_TIME_S) as user,
    ):
        token, balance_call = exchange.balance_of(1, address_of(BOB))
        snapshot = await user.call("evm_snapshot")
        assert (await user.send_and_wait(BOB, *exchange.swap(10**18, address_of(BOB))))["status"] == "0x1"
        assert await user.call_int("eth_call", {"to": token, "data": balance_call}, "latest") > 0
        assert await user.call("evm_revert", snapshot)
        assert await user.call_int("eth_call", {"to": token, "data": balance_call}, "latest") == 0
        for other in ({"blockNumber": live.header.number - 1}, {"jsonRpcUrl": "http://127.0.0.1:1"}):
            with pytest.raises(RpcRejected, match="a reset cannot"):
                await user.call("anvil_reset", {"forking": other})
        await user.call("anvil_setBalance", RECIPIENT, "0x7")
        await user.call("anvil_reset", {"forking": {"jsonRpcUrl": live.url, "blockNumber": live.header.number}})
        assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 0
        op_node = user.system.components["sequencer-0/op-node"].server.url
        rpc = RpcClient(op_node)
        try:
            deposit = {"from": RECIPIENT, "to": data(b"\x79" * 20), "mint": hex(10**18), "value": hex(10**17)}
            await rpc.call("flashblocks_injectDeposit", deposit, timeout_s=30.0)
        finally:
            await rpc.close()
        await eventually(lambda: user.call_int("eth_getBalance", data(b"\x79" * 20), "latest"))
        assert await user.call_int("eth_getBalance", RECIPIENT, "latest") == 9 * 10**17
    for path in files_containing_api_key(tmp_path):
        assert path.name == "fork.json" and path.stat().st_mode & 0o077 == 0


def files_containing_api_key(directory: Path) -> list[Path]:
    """Return the files that contain the API key of the endpoint's URL."""
    return [path for path in directory.rglob("*") if path.is_file() and b"secret-key-1234" in path.read_bytes()]
