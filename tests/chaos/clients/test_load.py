"""Unit tests of the load generator's statistics, validation and retries. Cluster tests are in tests/system."""

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
import structlog

from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.chaos import history
from flashblocks.chaos.checking.waits import request_waits
from flashblocks.chaos.clients import load, load_discards, load_sender, load_tracker
from flashblocks.chaos.clients.load import LoadError, LoadGenerator, LoadOptions, LoadTarget, quantiles
from flashblocks.cli.load import _print_report
from flashblocks.execution.primitives.transaction import decode_transaction
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.keccak import keccak256
from tests.support.endpoints import make_endpoints
from tests.support.idle_clock import IdleClock
from tests.support.ports import CLOSED_ADDRESS
from tests.support.waiting import until

ENDPOINTS: dict[str, Any] = {
    "chain_id": 901,
    "accounts": [],
    "stream": [],
    "rpc": {"http": f"http://{CLOSED_ADDRESS}", "ws": f"ws://{CLOSED_ADDRESS}"},
}


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([], {}),
        ([7.0], {"p50": 7.0, "p90": 7.0, "p99": 7.0, "max": 7.0}),
        ([float(n) for n in range(100, 0, -1)], {"p50": 50.0, "p90": 90.0, "p99": 99.0, "max": 100.0}),
        ([1.0, 2.0, 3.0, 1000.0], {"p50": 2.0, "p90": 1000.0, "p99": 1000.0, "max": 1000.0}),
    ],
)
def test_quantiles_are_the_nearest_rank(values: list[float], expected: dict[str, float]) -> None:
    assert quantiles(values) == expected


@pytest.mark.parametrize(
    ("endpoints", "options", "text"),
    [
        ({**ENDPOINTS, "rpc": None}, LoadOptions(tps=1), "no rpc-node"),
        (ENDPOINTS, LoadOptions(tps=0), "--tps"),
        (ENDPOINTS, LoadOptions(tps=1, mix=("transfer", "erc721")), "--mix: choose from transfer, erc20"),
        (ENDPOINTS, LoadOptions(tps=1, mix=()), "--mix"),
    ],
)
def test_rejects_invalid_load_options(endpoints: dict[str, Any], options: LoadOptions, text: str) -> None:
    with pytest.raises(LoadError, match=text):
        LoadGenerator(LoadTarget.of(make_endpoints(**endpoints)), options)


class FakeNode:
    """A fake node that ignores the first `silent` transactions, rejects the next `rejected`, and seals the rest."""

    def __init__(self, silent: int = 0, rejected: int = 0) -> None:
        self.silent = silent
        self.rejected = rejected
        self.rejection = "txpool is full"
        self.released = asyncio.Event()
        self.hashes: list[str] = []
        self.sealed: list[list[str]] = []

    async def transaction(self, raw: Any) -> str:
        if self.silent:
            self.silent -= 1
            await self.released.wait()
        if self.rejected:
            self.rejected -= 1
            raise RpcError(-32000, self.rejection)
        name = data(keccak256(to_bytes(raw)))
        if name in self.hashes:
            raise RpcError(-32000, "already known")
        self.hashes.append(name)
        return name

    def open(self) -> list[str]:
        return self.hashes[sum(map(len, self.sealed)) :]

    async def number(self) -> str:
        if self.open():
            self.sealed.append(self.open())
        return hex(len(self.sealed))

    async def block(self, number: Any, _full: Any) -> dict[str, Any]:
        """Return a sealed block, or the open block with the transactions received so far, as an rpc-node does."""
        hashes = {"hash": f"h{to_int(number)}", "parentHash": f"h{to_int(number) - 1}"}
        return {"number": number, **hashes, "transactions": [*self.sealed, self.open()][to_int(number) - 1]}

    async def receipt(self, tx_hash: str) -> dict[str, Any]:
        position = next(block.index(tx_hash) for block in self.sealed if tx_hash in block)
        return {"gasUsed": hex(21_000), "cumulativeGasUsed": hex(21_000 * (position + 1))}

    async def find(self, _hash: str) -> dict[str, Any] | None:
        return None

    async def nonce(self, _address: str, _block: str) -> str:
        return "0x0"


@contextlib.asynccontextmanager
async def serving(node: FakeNode) -> AsyncIterator[dict[str, Any]]:
    methods = {
        "eth_blockNumber": node.number,
        "eth_getTransactionCount": node.nonce,
        "eth_sendRawTransaction": node.transaction,
        "eth_getBlockByNumber": node.block,
        "eth_getTransactionByHash": node.find,
        "eth_getTransactionReceipt": node.receipt,
    }
    server = RpcServer("127.0.0.1", 0, methods, name="node", log=structlog.get_logger())
    await server.start()
    account = {"address": "0x7e5f4552091a69125d5dfcb7b8c2659029395bdf", "private_key": "0x" + "01".rjust(64, "0")}
    try:
        yield make_endpoints(accounts=[account], rpc={"http": server.url, "ws": ""})
    finally:
        node.released.set()
        await server.close()


@pytest.fixture
def short_timeouts(idle_clock: IdleClock, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "SEND_S_MAX", 0.5)
    monkeypatch.setattr(load, "SETTLE_POLL_S", 0.01)
    monkeypatch.setattr(load_sender, "RETRY_S", 0.01)
    monkeypatch.setattr(load_tracker, "SEALED_POLL_S", 0.01)


@pytest.mark.extended
@pytest.mark.usefixtures("short_timeouts")
async def test_unanswered_transaction_is_resent_until_answered() -> None:
    """A single missing nonce would prevent all later transactions of the account from being sealed."""
    node = FakeNode(silent=40)
    async with serving(node) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.4)).run()
    assert (report.due, report.sent, report.sealed, report.unknown, report.refused) == (20, 20, 20, 0, 0)
    assert sum(report.errors.values()) == 40


@pytest.mark.usefixtures("short_timeouts")
async def test_never_answered_transaction_is_reported_as_unknown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load, "SETTLE_S_MAX", 0.5)
    async with serving(FakeNode(silent=10**6)) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.1)).run()
    assert (report.due, report.sent, report.sealed, report.unknown) == (5, 0, 0, 5)


class SharedNode(FakeNode):
    """A fake node that seals another sender's transaction after every third one."""

    async def transaction(self, raw: Any) -> str:
        if len(self.hashes) % 4 == 3:
            self.hashes.append(data(len(self.hashes).to_bytes(32)))
        return await super().transaction(raw)


@pytest.mark.usefixtures("short_timeouts")
async def test_gas_of_other_senders_is_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(load_tracker, "SEALED_POLL_S", 0.15)
    async with serving(SharedNode()) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.4)).run()
    assert (report.sealed, report.gas_sealed) == (20, 20 * 21_000)
    assert report.mgas_per_s_sealed == pytest.approx(report.tps_sealed * 0.021, abs=0.01)


@pytest.mark.usefixtures("short_timeouts")
async def test_rejected_nonce_is_reused() -> None:
    node = FakeNode(rejected=3)
    async with serving(node) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.2)).run()
    assert (report.due, report.sent, report.sealed, report.unknown, report.refused) == (10, 7, 7, 0, 3)


@pytest.mark.usefixtures("short_timeouts")
async def test_nonce_used_by_another_transaction_is_a_rejection() -> None:
    node = FakeNode(rejected=3)
    node.rejection = "nonce too low: next nonce 3, tx nonce 0"
    async with serving(node) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.1)).run()
    assert (report.due, report.sent, report.sealed, report.refused, report.never_seen) == (5, 2, 2, 3, 0)


@pytest.mark.usefixtures("short_timeouts")
async def test_load_of_a_drill_records_each_stage_and_has_no_verdict_of_its_own() -> None:
    node = FakeNode()
    events: list[Any] = []
    async with serving(node) as endpoints:
        options = LoadOptions(tps=50, duration_s=0.1)
        report = await LoadGenerator(LoadTarget.of(endpoints), options, events.append).run()
    assert (report.sealed, report.verdict) == (5, "inconclusive")
    for stage in (history.TransactionSent, history.TransactionAcknowledged, history.TransactionIncluded):
        assert sorted(each.transaction for each in events if isinstance(each, stage)) == sorted(node.hashes)


@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize(("limit", "sent"), [("CONNECTIONS_MAX", 5), ("CONCURRENT_SENDS_MAX", 1)])
async def test_history_has_the_requests_that_were_due_while_the_sender_was_blocked(limit, sent, monkeypatch) -> None:
    monkeypatch.setattr(load, "SEND_S_MAX", 600)
    monkeypatch.setattr(load_sender, limit, 1)
    events: list[Any] = []
    async with serving(node := FakeNode(silent=1)) as endpoints:
        generator = LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.1), events.append)
        running = asyncio.create_task(generator.run())
        await until(lambda: sum(isinstance(each, history.SendDelayed) for each in events) == 4, "four are blocked")
        released_at = time.time()
        node.released.set()
        await running
    waits = request_waits([*events, history.DrillAborted(released_at + 600, "")])
    assert (len(waits), sum(each.has_ended for each in waits)) == (5, sent)
    assert all(each.due_at <= released_at <= each.end for each in waits)


class StuckNode(FakeNode):
    """A fake node that seals nothing, and rejects nonce 3 once all five transactions have arrived."""

    def __init__(self) -> None:
        super().__init__()
        self.nonces: dict[str, int] = {}

    async def transaction(self, raw: Any) -> str:
        transaction = decode_transaction(to_bytes(raw))
        self.nonces[data(transaction.hash)] = transaction.nonce
        if len(self.nonces) == 5:
            self.released.set()
        if transaction.nonce == 3:
            await self.released.wait()
            raise RpcError(-32000, self.rejection)
        return data(transaction.hash)

    async def find(self, tx_hash: str) -> dict[str, Any] | None:
        return [{"blockNumber": "0x10"}, None, {"blockNumber": None}][self.nonces[tx_hash]]


@pytest.mark.usefixtures("short_timeouts")
async def test_accepted_transactions_that_are_never_seen_are_explained(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(load, "SETTLE_S_MAX", 0.2)
    node = StuckNode()
    async with serving(node) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=50, duration_s=0.1)).run()
    assert (report.sent, report.refused, report.never_seen) == (4, 1, 4)
    assert {node.nonces[each.hash]: each.reason for each in report.never_seen_transactions} == {
        0: "in block 16, outside this run",
        1: "unknown to the node: dropped or replaced",
        2: "still queued",
        4: "waits for nonce 3, which was rejected",
    }
    _print_report(msgspec.to_builtins(report), has_stream=True)
    printed = capsys.readouterr().out
    assert "accepted but never seen: 4" in printed
    assert re.search(r"accepted +p50 +\d+  p90 +\d+  max ", printed), "four samples have no p99"
    assert all(tx_hash in printed for tx_hash, nonce in node.nonces.items() if nonce != 3)


class DroppingNode(FakeNode):
    """A fake node that accepts the last of five transactions, and never seals it. A deposit may use its nonce."""

    def __init__(self, *, has_deposit: bool) -> None:
        super().__init__()
        self.has_deposit = has_deposit
        self.dropped = ""

    async def transaction(self, raw: Any) -> str:
        transaction = decode_transaction(to_bytes(raw))
        if transaction.nonce < 4:
            return await super().transaction(raw)
        self.dropped = data(transaction.hash)
        self.hashes += [data(bytes(32))] * self.has_deposit
        return self.dropped

    async def nonce(self, _address: str, block: str) -> str:
        return hex(sum(map(len, self.sealed if block == "pending" else self.sealed[: to_int(block)])))

    async def receipt(self, tx_hash: str) -> Any:
        return None if tx_hash == self.dropped else await super().receipt(tx_hash)


@pytest.mark.usefixtures("short_timeouts")
@pytest.mark.parametrize("has_deposit", [False, True])
async def test_transaction_is_forgotten_unless_a_deposit_has_used_its_nonce(has_deposit, monkeypatch) -> None:
    monkeypatch.setattr(load, "SETTLE_S_MAX", 0.3)
    monkeypatch.setattr(load_discards, "POLL_S", 0.02)
    options = LoadOptions(tps=50, duration_s=0.1)
    async with serving(DroppingNode(has_deposit=has_deposit)) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), options).run()
    assert [each.partition(":")[0] for each in report.violations] == ([] if has_deposit else ["forgotten"])
    assert ["has used its nonce" in each.reason for each in report.never_seen_transactions] == [has_deposit]

    events: list[Any] = []
    async with serving(node := DroppingNode(has_deposit=has_deposit)) as endpoints:
        await LoadGenerator(LoadTarget.of(endpoints), options, events.append).run()
    superseded = [each.transaction for each in events if isinstance(each, history.TransactionSuperseded)]
    assert superseded == [node.dropped] * has_deposit


class SlowNode(FakeNode):
    """A fake node that delays its response to every transaction."""

    async def transaction(self, raw: Any) -> str:
        await asyncio.sleep(0.15)
        return await super().transaction(raw)


@pytest.mark.extended
@pytest.mark.usefixtures("short_timeouts")
async def test_waiting_for_connection_does_not_count_towards_timeout(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(load, "SEND_S_MAX", 1.5)
    for module in (load, load_sender):
        monkeypatch.setattr(module, "CONNECTIONS_MAX", 1)
    async with serving(SlowNode()) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=1000, duration_s=0.015)).run()
    assert (report.due, report.sent, report.errors) == (15, 15, {})


@pytest.mark.usefixtures("short_timeouts")
async def test_sealed_transactions_are_released_while_the_load_runs(idle_clock, monkeypatch) -> None:
    # On the wall clock, a stall would make the overdue transactions a burst.
    monkeypatch.setattr(load_sender, "time", SimpleNamespace(time=idle_clock.platform.schedule_time))
    kept = []

    class CountingTracker(load_tracker.LoadTracker):
        def on_signed(self, *arguments: Any) -> None:
            super().on_signed(*arguments)
            kept.append(len(self.timings))

    monkeypatch.setattr(load, "LoadTracker", CountingTracker)
    async with serving(FakeNode()) as endpoints:
        report = await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=20, duration_s=1)).run()
    assert report.sealed == 20
    assert max(kept) < 10


@pytest.mark.parametrize("tps", [1, 5, 10, 20, 100])
def test_the_median_wait_for_a_flashblock_does_not_depend_on_its_phase(tps: float) -> None:
    due_s = [load_sender.due_s(number, tps) for number in range(100)]
    assert all(number <= each * tps < number + 1 for number, each in enumerate(due_s))
    for phase_ms in range(0, 200, 10):
        assert quantiles([(phase_ms - 1000 * each) % 200 for each in due_s])["p50"] == pytest.approx(100, abs=10)
