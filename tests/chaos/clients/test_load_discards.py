"""The load goes on after a test has discarded its transactions, and only a real loss fails the verdict."""

import asyncio
from types import SimpleNamespace

import pytest

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.chaos import history
from flashblocks.chaos.checking.evaluation import evaluate
from flashblocks.chaos.clients import load, load_history, load_observers, load_preparation, load_sender, load_tracker
from flashblocks.chaos.clients.load import LoadGenerator, LoadOptions, LoadTarget
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keccak import keccak256
from tests.actors.rpc_node.dev.simulated_chain import run_on_dev_chain

ACCOUNTS = [AccountEntry(data(each.address), data(each.private_key)) for each in TEST_ACCOUNTS[:2]]
FIRST = ACCOUNTS[0].address
TPS = 4


class SimulatedLoad:
    """The load in the simulator. It reads the stream that the simulator's own subscriber records."""

    def __init__(self, chain, monkeypatch):
        self.chain = chain
        self.history = chain.cluster.history
        # The simulator's own wallets have sent something.
        self.history[:] = [each for each in self.history if not isinstance(each, history.TransactionAcknowledged)]
        self.loses_next = False
        clock = SimpleNamespace(time=lambda: chain.now, monotonic=lambda: chain.now)
        for module in (load, load_history, load_observers, load_preparation, load_sender, load_tracker):
            monkeypatch.setattr(module, "time", clock)
        client = SimpleNamespace(call=self._call, close=lambda: asyncio.sleep(0), url="")
        monkeypatch.setattr(load, "NodeClient", lambda *_, **__: client)
        monkeypatch.setattr(load_tracker, "Subscriber", self._subscriber)

    async def _call(self, method, *params):
        if method == "eth_sendRawTransaction" and self.loses_next:
            self.loses_next = False
            return data(keccak256(to_bytes(params[0])))
        return await self.chain.call(method, *params)

    def _subscriber(self, name, urls, record, **_):
        async def run():
            record(history.ConnectionChanged(self.chain.now, "proxy-0", True))
            position = len(self.history)
            while True:
                events, position = self.history[position:], len(self.history)
                for event in (each for each in events if getattr(each, "source", "") == "proxy-0"):
                    record(event)
                await asyncio.sleep(0.005)

        return SimpleNamespace(run=run)

    def start(self, duration_s=0.0, record=None, streams=("stream",), mix=("transfer",)):
        target = LoadTarget("", streams, DEFAULT_CHAIN_ID, ACCOUNTS, has_free_ether=True)
        options = LoadOptions(tps=TPS, duration_s=duration_s, mix=mix)
        return asyncio.create_task(LoadGenerator(target, options, record).run())

    async def nonces(self):
        return [await self.chain.number("eth_getTransactionCount", each.address, "latest") for each in ACCOUNTS]


def check_drill(monkeypatch, steps, **options):
    """Return the violations of a drill's load around `steps`, and whether each account sent on afterwards."""
    found = []

    async def scenario(chain):
        simulated = SimulatedLoad(chain, monkeypatch)
        sending = simulated.start(record=simulated.history.append)
        await asyncio.sleep(1.5)
        await steps(simulated)
        await asyncio.sleep(3)
        before = await simulated.nonces()
        await asyncio.sleep(9)
        goes_on = [after - earlier >= 10 for earlier, after in zip(before, await simulated.nonces(), strict=True)]
        sending.cancel()
        result = evaluate([*simulated.history, *chain.cluster.execution.observe_blocks()])
        found.extend([[each.partition(":")[0] for each in result.violations], goes_on])

    run_on_dev_chain(scenario, groups=3, **options)
    return tuple(found)


async def revert(load, after_s=2.5):
    snapshot = await load.chain.call("evm_snapshot")
    await asyncio.sleep(after_s)
    assert await load.chain.call("evm_revert", snapshot)


async def many_reverts(load):
    for after_s in (0.05, 0.3, 0.6, 0.1, 1.1, 0.2):
        await revert(load, after_s)


async def reset(load):
    await asyncio.sleep(4)
    await load.chain.call("anvil_reset")


async def revert_during_a_failover(load):
    load.chain.kill_leader(2.4)
    await revert(load)


async def drop(load, method="anvil_dropAllTransactions", *params):
    """Call a method right after each send, until it has dropped a transaction."""
    for _ in range(200):
        await asyncio.sleep(0.01)
        last = next(each for each in reversed(load.history) if isinstance(each, history.TransactionAcknowledged))
        if last.at > load.chain.now - 0.01:
            await load.chain.call(method, *params)
        if await load.chain.call("flashblocks_dropReason", last.transaction):
            return
    pytest.fail("nothing was dropped")


async def drop_one_account(load):
    await drop(load, "anvil_removePoolTransactions", FIRST)


async def raise_the_nonce(load):
    await load.chain.call("anvil_setNonce", FIRST, hex(5000))


async def take_the_funds_for_a_while(load):
    await load.chain.call("anvil_setBalance", FIRST, "0x0")
    await asyncio.sleep(3)
    await load.chain.call("anvil_setBalance", FIRST, hex(10**20))


@pytest.mark.extended
@pytest.mark.parametrize(
    "steps",
    [
        many_reverts,
        pytest.param(reset, marks=pytest.mark.release),
        revert_during_a_failover,
        drop,
        pytest.param(drop_one_account, marks=pytest.mark.release),
        raise_the_nonce,
        take_the_funds_for_a_while,
    ],
)
def test_load_goes_on_without_a_violation(steps, monkeypatch):
    assert check_drill(monkeypatch, steps) == ([], [True, True])


@pytest.mark.release
@pytest.mark.parametrize("change", [("anvil_setBalance", "0x0"), ("anvil_setCode", "0x00")], ids=lambda each: each[0])
def test_account_that_can_no_longer_send_is_no_violation(change, monkeypatch):
    async def steps(load):
        await load.chain.call(change[0], FIRST, change[1])

    violations, goes_on = check_drill(monkeypatch, steps)
    assert not violations and goes_on[1]


async def lose_before_a_revert(load):
    load.loses_next = True
    await asyncio.sleep(4)
    await revert(load)


async def lose_after_a_revert(load):
    await revert(load)
    await asyncio.sleep(0.1)
    load.loses_next = True
    await asyncio.sleep(3)


@pytest.mark.extended
@pytest.mark.parametrize("steps", [lose_before_a_revert, lose_after_a_revert])
def test_transaction_that_the_chain_loses_beside_a_revert_is_a_violation(steps, monkeypatch):
    assert check_drill(monkeypatch, steps)[0] == ["forgotten"]


@pytest.mark.release
@pytest.mark.parametrize("has_loss", [False, True])
def test_ordinary_chain_must_keep_its_transactions_at_an_operators_rewind(has_loss, monkeypatch):
    async def steps(load):
        await asyncio.sleep(4)
        load.loses_next = has_loss
        await asyncio.sleep(0.6)
        operator = load.chain.cluster.injector.operator
        await operator.call_until_done(load.chain.leader, "conductor_rewind", "0x1", None, "a test")

    violations, goes_on = check_drill(monkeypatch, steps, rewindable=False)
    assert (violations, all(goes_on)) == ((["forgotten"], False) if has_loss else ([], True))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("steps", "options", "verdict"),
    [
        (many_reverts, {}, "pass"),
        (revert, {"streams": ()}, "pass"),
        pytest.param(reset, {"mix": ("swap", "erc20")}, "pass", marks=pytest.mark.release),
        (lose_after_a_revert, {}, "fail"),
    ],
)
def test_verdict_of_the_load_command(steps, options, verdict, monkeypatch):
    async def scenario(chain):
        simulated = SimulatedLoad(chain, monkeypatch)
        sending = simulated.start(duration_s=10, **options)
        await asyncio.sleep(1.5)
        await steps(simulated)
        report = await sending
        assert report.verdict == verdict, report
        assert verdict == "fail" or report.refused < report.due / 5, report

    run_on_dev_chain(scenario)
