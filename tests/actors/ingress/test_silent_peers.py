"""No request waits out a silent ingress, pool or execution client, and none gets a wrong answer for that."""

import asyncio
from collections import Counter
from collections.abc import Awaitable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.rpc_node.forwarder import LINK_STALL_S, MAYBE_SENT
from flashblocks.actors.rpc_node.pool_lookup import NONCE_S_MAX, NONCE_UNKNOWN
from flashblocks.chaos.simulation.network import ComponentSlot
from flashblocks.execution.errors import InvalidTransaction
from flashblocks.ingress.rejections import Rejection
from flashblocks.ingress.routing import BUILDER_SILENCE_S_MAX
from flashblocks.rpc_node.nonce_rules import DOUBT_S_MAX
from flashblocks.rpc_node.send_rules import SILENT_INGRESS_S_MAX
from flashblocks.tracing import names
from flashblocks.tracing.context import SLOW_S, transaction_root
from flashblocks.tracing.transaction_spans import SendTrace
from flashblocks.wire.hexadecimal import to_bytes
from flashblocks.wire.jsonrpc import LIMIT_EXCEEDED
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.transactions import PATH
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import SEND, accepted_by, announce_builder, client_of, spawn_ingress, url_of
from tests.actors.ingress.wallet import ALICE, Wallet
from tests.support.virtual_clock import World, now, on_virtual_clock
from tests.tracing.tracer_harness import TracerHarness, hex_id

DETECTION_S = 0.4
PROMPT_S = 0.05
UNKNOWN_HASH = "0x" + "77" * 32
FIRST_HASH = keccak256(to_bytes(signed_transfer_hex(0)))


class Edge(Wallet):
    """Two rpc-nodes that use the same ingresses."""

    ingresses: list[ComponentSlot]

    @classmethod
    async def start(cls, world: World, directory: Path, ingresses: int = 2) -> Edge:
        edge = cls(world, directory)
        edge.ingresses = [await spawn_ingress(world, edge.pools, f"ingress-{each}") for each in range(ingresses)]
        for _ in range(2):
            await edge.add_node(*map(url_of, edge.ingresses))
        await announce_builder(edge.builder)
        return edge

    async def call(self, method: str, *params: Any) -> Any:
        return await client_of(self.world, self.nodes[0]).call(method, *params)

    async def send(self, nonce: int = 0, to: ComponentSlot | None = None) -> None:
        await client_of(self.world, to or self.nodes[0]).call(SEND, signed_transfer_hex(nonce))

    def held(self) -> list[int]:
        return [each.component.status()["held"] for each in self.ingresses]

    def pooled(self) -> list[int]:
        return [len(each.component.pool) for each in self.pools]

    def calls(self) -> Counter[tuple[str, str]]:
        """Return the metric of the calls to peers, by the kind of peer and the purpose."""
        found = Counter[tuple[str, str]]()
        for slot in (*self.nodes, *self.ingresses):
            for sample in (each for metric in slot.component.server.registry.collect() for each in metric.samples):
                if sample.name == "flashblocks_peer_calls_total":
                    found[sample.labels["peer"], sample.labels["purpose"]] += int(sample.value)
        return found

    def has_used_a_standby(self) -> bool:
        return any(map(accepted_by, self.nodes))

    def hang(self, slot: ComponentSlot, seconds: float) -> None:
        slot.pause()
        asyncio.get_running_loop().call_later(seconds, slot.wake)


async def seconds_for(work: Awaitable[Any]) -> float:
    started_at = now()
    await work
    return now() - started_at


def delay_method(slot: ComponentSlot, name: str, seconds: float) -> None:
    method = slot.component.server.methods[name]

    async def delayed(*params: Any) -> Any:
        await asyncio.sleep(seconds)
        return await method(*params)

    slot.component.server.methods[name] = delayed


def delay_admission(ingress: ComponentSlot, seconds: float) -> None:
    """Make an ingress slow with sends. It still answers pings."""
    admission = ingress.component._admission
    receive = admission.receive

    def receive_later(*arguments: Any, **options: Any) -> None:
        asyncio.get_running_loop().call_later(seconds, lambda: receive(*arguments, **options))

    admission.receive = receive_later


def refuse_sends(ingress: ComponentSlot, message: str) -> None:
    ingress.component._admission.receive = lambda raw, caller, reply, **_: reply(Rejection(LIMIT_EXCEEDED, message))


# Sends


@pytest.mark.parametrize("hung", [0, 1])
@on_virtual_clock
async def test_only_the_first_request_waits_for_one_of_two_ingresses(world: World, tmp_path: Path, hung: int) -> None:
    edge = await Edge.start(world, tmp_path)
    edge.hang(edge.ingresses[hung], 2.5)
    assert await seconds_for(edge.send_in_turn(1)) < DETECTION_S
    for _ in range(4):
        await asyncio.sleep(0.5)
        assert await seconds_for(edge.send_in_turn(1, edge.nodes[:1])) < PROMPT_S
    assert await seconds_for(edge.call("eth_getTransactionByHash", UNKNOWN_HASH)) < PROMPT_S
    assert await seconds_for(edge.call("eth_maxPriorityFeePerGas")) < PROMPT_S
    assert not edge.has_used_a_standby()
    await asyncio.sleep(0.5)
    assert edge.held()[hung] == 0, "the hung ingress was tested with pings, and with no send"
    await edge.send_in_turn(1)
    assert edge.held() == ([1, 5] if hung == 0 else [6, 0])


@on_virtual_clock
async def test_standby_replaces_the_only_ingress_within_a_second_and_hands_over(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    edge.hang(edge.ingresses[0], 2.0)
    assert 0.7 < await seconds_for(edge.send(0)) < 1.0
    assert await seconds_for(edge.send(1)) < PROMPT_S
    assert edge.pooled() == [2, 2, 2]
    await asyncio.sleep(1.5)
    assert edge.held() == [2]


@on_virtual_clock
async def test_standby_accepts_without_a_pool_and_delivers_later(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    edge.ingresses[0].pause()
    for pool in edge.pools:
        pool.kill()
    assert await seconds_for(edge.send(0)) < 3.0
    for pool in edge.pools:
        pool.start()
    await asyncio.sleep(1.0)
    assert edge.pooled() == [1, 1, 1]


@on_virtual_clock
async def test_slow_ingress_that_answers_pings_is_never_replaced(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    delay_admission(edge.ingresses[0], 12.0)
    send = asyncio.create_task(edge.send())
    await asyncio.sleep(11.9)
    assert edge.pooled() == [0, 0, 0]
    await send
    delay_admission(edge.ingresses[0], 100.0)
    with pytest.raises(RpcRejected, match=MAYBE_SENT):
        await edge.send(1)
    assert not edge.has_used_a_standby()


@on_virtual_clock
async def test_full_link_is_no_reason_to_use_the_standby(
    world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    monkeypatch.setattr("flashblocks.actors.links.websocket.transaction_link.IN_FLIGHT_MAX", 0)
    with pytest.raises(RpcRejected, match="the ingress is busy"):
        await edge.send()
    assert edge.pooled() == [0, 0, 0]


@on_virtual_clock
async def test_node_bounds_its_sends_in_flight(world: World, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("flashblocks.actors.rpc_node.sender.SENDS_IN_FLIGHT_MAX", 3)
    edge = await Edge.start(world, tmp_path, 1)
    delay_admission(edge.ingresses[0], 1.0)
    sends = asyncio.gather(*map(edge.send, range(3)))
    await asyncio.sleep(0.5)
    with pytest.raises(RpcRejected, match="faster than this node can forward") as refused:
        await edge.send(3)
    assert refused.value.code == LIMIT_EXCEEDED
    await sends
    await edge.send(3)
    assert edge.held() == [4]


@on_virtual_clock
async def test_stalled_link_gives_way_to_http(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    edge.ingresses[0].component.server._paths.links[PATH]._on_batch = lambda *_: asyncio.sleep(10)
    lost = asyncio.create_task(edge.send(1))
    await asyncio.sleep(LINK_STALL_S + PROMPT_S)
    assert await seconds_for(edge.send(0)) < PROMPT_S
    assert (edge.held(), edge.pooled()) == ([1], [0, 1, 0])
    lost.cancel()


@on_virtual_clock
async def test_second_ingress_takes_over_from_a_slow_one(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path)
    delay_admission(edge.ingresses[0], 1.0)
    assert await seconds_for(edge.send(0)) < 0.2
    assert await seconds_for(edge.send(1)) < PROMPT_S
    await asyncio.sleep(1.0)
    assert (edge.held(), len(edge.builder.component.pool)) == ([1, 2], 2)


@pytest.mark.parametrize("refusal", ["the chain is busy", "nonce too low"])
@pytest.mark.parametrize("is_silent", [False, True])
@on_virtual_clock
async def test_refusal_is_no_answer_while_the_first_may_accept(world, tmp_path, refusal: str, is_silent: bool) -> None:
    edge = await Edge.start(world, tmp_path)
    refuse_sends(edge.ingresses[1], refusal)
    (edge.hang if is_silent else delay_admission)(edge.ingresses[0], 2.5)
    await edge.send()
    assert (edge.held(), edge.pooled()) == ([1, 0], [0, 1, 0])


@on_virtual_clock
async def test_refusal_says_that_a_silent_ingress_may_have_the_transaction(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path)
    refuse_sends(edge.ingresses[1], "busy")
    edge.ingresses[0].pause()
    started_at = now()
    with pytest.raises(RpcRejected, match=f"busy; {MAYBE_SENT}"):
        await edge.send(0)
    assert now() - started_at < SILENT_INGRESS_S_MAX + PROMPT_S
    started_at = now()
    with pytest.raises(RpcRejected) as refused:
        await edge.send(0)
    assert (refused.value.message, now() - started_at < PROMPT_S) == ("busy", True)


@on_virtual_clock
async def test_refusal_of_the_first_ingress_waits_out_no_silent_one(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path)
    refuse_sends(edge.ingresses[0], "busy")
    delay_admission(edge.ingresses[0], 0.2)
    edge.ingresses[1].pause()
    started_at = now()
    with pytest.raises(RpcRejected, match=f"busy; {MAYBE_SENT}"):
        await edge.send()
    assert now() - started_at < 0.2 + DETECTION_S


@on_virtual_clock
async def test_known_transaction_is_an_error_only_at_the_usual_ingress(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path)
    for ingress in edge.ingresses:
        await edge.send(to=ingress)
    with pytest.raises(RpcRejected, match="already known"):
        await edge.send()
    edge.ingresses[0].pause()
    assert await seconds_for(edge.send()) < DETECTION_S


@on_virtual_clock
async def test_included_transaction_is_accepted_once_and_the_woken_ingress_lets_it_go(world, tmp_path) -> None:
    def reject(*_: Any) -> None:
        raise InvalidTransaction("nonce too low")

    edge = await Edge.start(world, tmp_path)
    for pool in edge.pools:
        pool.component.pool.add = reject
    edge.hang(edge.ingresses[0], 2.0)
    included_at = now() + 1.0
    edge.nodes[0].component._sender._view.is_included = lambda _: now() > included_at
    assert await seconds_for(edge.send()) == pytest.approx(1.0, abs=0.1)
    await asyncio.sleep(1.5)
    assert edge.held() == [0, 0]
    assert not edge.ingresses[0].component._outbox.drop_reasons, "it is not reported as dropped"


@on_virtual_clock
async def test_other_pool_accepts_for_a_silent_builder(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    await edge.send(0)
    edge.builder.pause()
    assert await seconds_for(edge.send(1)) < DETECTION_S + 0.1
    assert await seconds_for(edge.pending_nonce(edge.nodes[1])) < PROMPT_S
    assert edge.pooled() == [2, 1, 0], "it also has what the builder had accepted"


@pytest.mark.parametrize("offset_s", [0.0, 0.03, 0.06])
@on_virtual_clock
async def test_other_pool_gets_transactions_at_once_while_the_builder_is_silent(world, tmp_path, offset_s) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    await edge.send(0)
    await asyncio.sleep(offset_s)
    edge.hang(edge.builder, 0.6)
    assert await seconds_for(edge.send(1)) < DETECTION_S
    for nonce in 2, 3:
        assert await seconds_for(edge.send(nonce)) < PROMPT_S
    await asyncio.sleep(0.25)
    await edge.send(4)
    assert edge.pooled() == [4, 5, 0], "only the builder gets them once it responds again"


@pytest.mark.parametrize("ingresses", [0, 1])
@on_virtual_clock
async def test_rejection_waits_only_for_a_silent_pool_that_was_sent_it(world, tmp_path, ingresses: int) -> None:
    def reject(*_: Any) -> None:
        raise InvalidTransaction("txpool is full")

    async def rejected(nonce: int) -> None:
        with pytest.raises(RpcRejected, match="txpool is full"):
            await edge.send(nonce)

    edge = await Edge.start(world, tmp_path, ingresses)
    for pool in edge.pools:
        pool.component.pool.add = reject
    edge.pools[2].pause()
    assert await seconds_for(rejected(0)) > 1.9
    await announce_builder(edge.builder)  # the standby has had no link until now
    assert await seconds_for(rejected(1)) < 0.15


@pytest.mark.parametrize("is_ingress_silent", [False, True])
@on_virtual_clock
async def test_standby_pools_do_not_reject_for_a_silent_builder(world, tmp_path, is_ingress_silent: bool) -> None:
    def reject(*_: Any) -> None:
        raise InvalidTransaction("insufficient funds")

    edge = await Edge.start(world, tmp_path, 1)
    await asyncio.sleep(BUILDER_SILENCE_S_MAX + 0.1)  # upstream's builders never report that they build
    if is_ingress_silent:
        edge.ingresses[0].pause()
    edge.hang(edge.builder, 2.5)
    await edge.send(0)
    await asyncio.sleep(2 * DETECTION_S)
    for pool in edge.pools[::2]:
        pool.component.pool.add = reject
    await edge.send(1)
    assert edge.pooled() == [1, 2, 1]


# Reads


@on_virtual_clock
async def test_silent_execution_client_delays_one_read_briefly(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    edge.pools[0].pause()
    waits_s = []
    for _ in range(40):
        await asyncio.sleep(0.3)
        waits_s.append(await seconds_for(edge.call("txpool_contentFrom", ALICE)))
    assert max(waits_s) < 0.2 and sorted(waits_s)[-2] < PROMPT_S


@on_virtual_clock
async def test_whole_pool_is_read_from_one_client_unless_that_is_silent(world: World, tmp_path: Path) -> None:
    async def content() -> dict[str, Any]:
        await asyncio.sleep(3.0)
        return {}

    edge = await Edge.start(world, tmp_path, 1)
    for pool in edge.pools:
        pool.component.server.methods["txpool_content"] = content
    assert await edge.call("txpool_content") == {}
    assert edge.calls()["execution client", "read"] == 1
    next_url = edge.nodes[0].component.driver.peers.round_robin()[1]
    next(pool for pool in edge.pools if url_of(pool) == next_url).pause()
    assert 3.1 < await seconds_for(edge.call("txpool_content")) < 4.0


@pytest.mark.parametrize("answering", range(3))
@on_virtual_clock
async def test_account_comes_from_the_one_client_that_is_not_silent(world, tmp_path, answering: int) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    for pool in set(edge.pools) - {edge.pools[answering]}:
        pool.pause()
    started_at = now()
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await client_of(world, edge.ingresses[0]).call(SEND, signed_transfer_hex(value=10**30))
    assert now() - started_at < DETECTION_S


# Nonces


@pytest.mark.parametrize(("ingress_s", "builder_s"), [(0.6, 9.0), (2.4, 9.0), (9.0, 0.6), (9.0, 3.4), (9.0, None)])
@pytest.mark.parametrize("ingresses", [1, 2])
@on_virtual_clock
async def test_nonce_waits_while_both_copies_are_silent(world, tmp_path, ingresses, ingress_s, builder_s) -> None:
    edge = await Edge.start(world, tmp_path, ingresses)
    await edge.send()
    if builder_s is not None:
        edge.hang(edge.builder, builder_s)
    edge.hang(edge.ingresses[0], ingress_s)
    started_at = now()
    assert await edge.pending_nonce(edge.nodes[1]) == 1
    assert now() - started_at < min(ingress_s, builder_s or 0) + 2 * DETECTION_S


@pytest.mark.parametrize("failover_s", [0.1, 0.3, 0.5])
@on_virtual_clock
async def test_nonce_waits_for_a_hung_group_only_until_another_builder_takes_over(world, tmp_path, failover_s) -> None:
    edge = await Edge.start(world, tmp_path)
    await edge.send()
    for pool in edge.pools[:2]:
        pool.pause()
    nonce = asyncio.create_task(edge.pending_nonce(edge.nodes[1]))
    await asyncio.sleep(failover_s)
    await announce_builder(edge.pools[2])
    assert await seconds_for(nonce) < PROMPT_S
    assert nonce.result() == 1


@on_virtual_clock
async def test_nonce_is_answered_while_builders_alternate_faster_than_they_answer(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    await edge.send()
    for pool in edge.pools:
        delay_method(pool, "eth_getTransactionCount", 0.3)
    nonce = asyncio.create_task(edge.pending_nonce(edge.nodes[1]))
    for turn in range(6):
        await asyncio.sleep(0.1)
        await announce_builder(edge.pools[2 - turn % 2])
    assert nonce.done()
    assert nonce.result() == 1


@on_virtual_clock
async def test_nonce_counts_what_a_new_builder_has_got_since_its_first_answer(world: World, tmp_path: Path) -> None:
    async def includes_one(*_: Any) -> str:
        return "0x1"

    edge = await Edge.start(world, tmp_path, 1)
    for pool in edge.pools[:2]:
        pool.pause()
    nonce = asyncio.create_task(edge.pending_nonce(edge.nodes[0]))
    await asyncio.sleep(DETECTION_S + PROMPT_S)
    edge.pools[2].component.server.methods["eth_getTransactionCount"] = includes_one  # it has caught up
    await announce_builder(edge.pools[2])
    assert await nonce == 1


@on_virtual_clock
async def test_nonce_is_unknown_at_once_if_its_copies_are_known_to_be_out_of_reach(world, tmp_path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    await edge.send()
    edge.builder.kill()
    edge.hang(edge.ingresses[0], 2.9)
    await client_of(world, edge.nodes[1]).call("eth_getTransactionByHash", UNKNOWN_HASH)
    started_at = now()
    with pytest.raises(RpcRejected, match=NONCE_UNKNOWN):
        await edge.pending_nonce(edge.nodes[1])
    assert now() - started_at < PROMPT_S
    await asyncio.sleep(2.9)
    assert await edge.pending_nonce(edge.nodes[1]) == 1


@on_virtual_clock
async def test_nonce_waits_for_the_builder_if_the_other_ingress_is_down(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path)
    await edge.send()
    edge.ingresses[0].kill()
    edge.hang(edge.builder, 1.9)
    assert await edge.pending_nonce(edge.nodes[1]) == 1


@pytest.mark.parametrize("ingresses", [1, 2])
@on_virtual_clock
async def test_lost_host_with_an_ingress_and_a_standby_pool_delays_one_nonce(world, tmp_path, ingresses: int) -> None:
    edge = await Edge.start(world, tmp_path, ingresses)
    await edge.send()
    edge.ingresses[-1].pause()
    edge.pools[0].pause()
    for _ in range(3):
        await asyncio.sleep(2.0)
        await announce_builder(edge.builder)
    for seconds_max in (2 * DETECTION_S, PROMPT_S, PROMPT_S):
        async with asyncio.timeout(seconds_max):
            assert await edge.pending_nonce(edge.nodes[1]) == 1


@on_virtual_clock
async def test_nonce_is_unknown_for_a_bounded_time_without_a_builder(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    edge.ingresses[0].pause()
    edge.builder.pause()
    with pytest.raises(RpcRejected, match=NONCE_UNKNOWN):
        await edge.pending_nonce(edge.nodes[0])
    await asyncio.sleep(DOUBT_S_MAX - NONCE_S_MAX + PROMPT_S)
    assert await seconds_for(edge.pending_nonce(edge.nodes[0])) < PROMPT_S


@on_virtual_clock
async def test_nonce_is_the_highest_answer_although_it_is_the_last(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path)
    for pool in edge.pools:
        pool.kill()
    await edge.send(to=edge.ingresses[1])
    delay_method(edge.ingresses[1], "ingress_nextNonce", 2.0)
    assert await edge.pending_nonce(edge.nodes[0]) == 1


@pytest.mark.parametrize("is_ingress_down", [False, True])
@on_virtual_clock
async def test_nonce_of_a_pool_counts_although_its_list_is_late(world, tmp_path, is_ingress_down: bool) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    await edge.send(to=edge.builder)
    await asyncio.sleep(BUILDER_SILENCE_S_MAX + 0.1)  # the ingress then asks every pool
    delay_method(edge.builder, "txpool_contentFrom", 5.0)
    if is_ingress_down:
        edge.ingresses[0].kill()
    assert await edge.pending_nonce(edge.nodes[0]) == 1


@on_virtual_clock
async def test_pool_that_refuses_batches_answers_for_a_silent_ingress(world: World, tmp_path: Path) -> None:
    edge = await Edge.start(world, tmp_path, 1)
    await edge.send(to=edge.builder)
    edge.builder.component.server.accepts_batches = False  # as upstream's rollup-boost does
    edge.ingresses[0].pause()
    assert await edge.pending_nonce(edge.nodes[0]) == 1


# Cost


async def extra_share(edge: Edge, wallets: int = 400) -> float:
    """Let 20 wallets a second ask for a nonce and send. Return the share of calls beyond those that they need."""

    async def pay(nonce: int) -> None:
        await asyncio.sleep(nonce / 20)
        await edge.pending_nonce(edge.nodes[0])
        await edge.send(nonce)

    await asyncio.gather(*map(pay, range(wallets)))
    calls = edge.calls()
    assert not edge.has_used_a_standby()
    extra = calls.total() - 2 * calls["ingress", "nonce"] - wallets - calls["execution client", "account"]
    return extra / (calls.total() - extra)


@on_virtual_clock
async def test_healthy_cluster_gets_no_extra_call(world: World, tmp_path: Path) -> None:
    assert await extra_share(await Edge.start(world, tmp_path), 20) == 0


@pytest.mark.extended
@pytest.mark.parametrize("stall_s_max", [0.1, 0.25, 0.5])
@on_virtual_clock
async def test_machine_without_cpu_time_gets_few_extra_calls(world: World, tmp_path: Path, stall_s_max: float) -> None:
    edge = await Edge.start(world, tmp_path)
    random = Random(0)

    async def starve(slot: ComponentSlot) -> None:
        while True:
            slot.pause()
            await asyncio.sleep(random.uniform(0, stall_s_max))
            slot.wake()
            await asyncio.sleep(0.02)

    async def build_blocks() -> None:
        while True:
            await announce_builder(edge.builder)
            await asyncio.sleep(2)

    slots = *edge.nodes, *edge.ingresses, *edge.pools
    tasks = [asyncio.create_task(each) for each in (*map(starve, slots), build_blocks())]
    share = await extra_share(edge)
    for task in tasks:
        task.cancel()
    assert share < 0.05


# Traces


async def peer_wait_spans(tracing: TracerHarness, edge: Edge, *traces: SendTrace) -> list[Any]:
    """Tell these traces that the first transaction is included, and return the spans of its waits."""
    await asyncio.sleep(SLOW_S)
    for trace in traces:
        trace.on_included("", 1, 1, [FIRST_HASH], edge.world.time(), edge.world.time())
    return [each for each in tracing.spans() if each.name.startswith(names.WAIT) and names.PEER in each.attributes]


@on_virtual_clock
async def test_trace_names_each_peer_that_a_send_waited_for(world, tmp_path, monkeypatch) -> None:
    tracing = TracerHarness()
    monkeypatch.setattr("flashblocks.chaos.simulation.platform.NO_STAGES", tracing.stages)
    monkeypatch.setattr("time.time", world.time)
    edge = await Edge.start(world, tmp_path)
    delay_method(edge.ingresses[0], "ingress_nextNonce", 0.3)
    await edge.pending_nonce(edge.nodes[0])
    edge.ingresses[0].pause()
    edge.builder.pause()
    await edge.send()
    spans = await peer_wait_spans(tracing, edge, edge.nodes[0].component._sends, edge.ingresses[1].component._trace)
    assert {each.trace_id for each in spans} == {hex_id(transaction_root(FIRST_HASH))}
    assert {each.name: each.attributes[names.OUTCOME] for each in spans} == {
        "waits for ingress ingress-0:8545 (nonce)": "ok",
        "waits for ingress ingress-0:8545 (send)": "no response",
        "waits for ingress ingress-1:8545 (send)": "ok",
        "waits for pool pool-1:8545 (send)": "ok",
    }


@pytest.mark.parametrize(("hang_s", "outcome"), [(0.7, "ok"), (2.0, "no response")])
@on_virtual_clock
async def test_trace_names_an_ingress_that_was_silent_before_the_send(world, tmp_path, monkeypatch, hang_s, outcome):
    tracing = TracerHarness()
    monkeypatch.setattr("flashblocks.chaos.simulation.platform.NO_STAGES", tracing.stages)
    monkeypatch.setattr("time.time", world.time)
    edge = await Edge.start(world, tmp_path, 1)
    edge.hang(edge.ingresses[0], hang_s)
    await edge.call("eth_getTransactionByHash", UNKNOWN_HASH)
    waited_s = await seconds_for(edge.send())
    (span,) = await peer_wait_spans(tracing, edge, edge.nodes[0].component._sends)
    assert (span.name, span.attributes[names.OUTCOME]) == ("waits for ingress ingress-0:8545 (send)", outcome)
    assert span.seconds == pytest.approx(waited_s, abs=0.01)


@pytest.mark.parametrize("first", range(3))
@on_virtual_clock
async def test_trace_names_the_pool_that_accepted_if_no_builder_is_known(world, tmp_path, monkeypatch, first) -> None:
    tracing = TracerHarness()
    monkeypatch.setattr("flashblocks.chaos.simulation.platform.NO_STAGES", tracing.stages)
    monkeypatch.setattr("time.time", world.time)
    edge = await Edge.start(world, tmp_path, 1)
    await asyncio.sleep(BUILDER_SILENCE_S_MAX + 0.1)
    await edge.send(1)  # so that the ingress knows the account
    for index, pool in enumerate(edge.pools):
        edge.hang(pool, 0.3 if index == first else 1.0)
    await edge.send()
    (span,) = await peer_wait_spans(tracing, edge, edge.ingresses[0].component._trace)
    assert span.name == f"waits for pool pool-{first}:8545 (send)"


@on_virtual_clock
async def test_trace_of_a_rejection_names_the_client_that_delayed_the_account(world, tmp_path, monkeypatch) -> None:
    tracing = TracerHarness()
    monkeypatch.setattr("flashblocks.chaos.simulation.platform.NO_STAGES", tracing.stages)
    edge = await Edge.start(world, tmp_path, 1)
    for pool in edge.pools:
        delay_method(pool, "eth_getBalance", 0.12)
    with pytest.raises(RpcRejected, match="insufficient funds"):
        await client_of(world, edge.ingresses[0]).call(SEND, signed_transfer_hex(value=10**30))
    root, wait = tracing.spans()
    assert (wait.parent_id, wait.seconds) == (root.span_id, pytest.approx(0.12, abs=0.01))
    assert wait.name in {f"waits for execution client {pool.name}:8545 (account)" for pool in edge.pools}
