"""Wallets of a whole cluster are served while a process on their path hangs, and its late work breaks no rule."""

import pytest

from flashblocks.chaos.simulation.schedule import INGRESS, RPC_NODES
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.wire.hexadecimal import data, to_int
from tests.chaos.simulation.scenario import DefaultScenario, Scenario, require

SENDER, BYSTANDER = TEST_ACCOUNTS[-2], TEST_ACCOUNTS[-3]


@pytest.mark.extended
@pytest.mark.parametrize("hang_s", [2.5, 6.0], ids=["link survives", "link breaks"])
@pytest.mark.parametrize("rewindable", [False, True])
def test_wallets_are_served_while_the_only_ingress_hangs(hang_s, rewindable):
    with Scenario(rewindable=rewindable) as s:
        since = s.clock.now
        with s.clock.as_running_loop():
            s.network.slots[INGRESS].pause()
        s.wait(hang_s)
        assert rewindable or s.longest_outage(since) < 1.5  # a revert pauses the chain
        with s.clock.as_running_loop():
            s.network.slots[INGRESS].wake()
        s.wait(1.0)
        assert s.finish() == {}


@pytest.mark.extended
@pytest.mark.parametrize("offset_s", [0.0, 1.4, 1.6])
def test_a_former_leaders_builder_that_restarts_within_its_block_delays_no_transaction(offset_s):
    with DefaultScenario() as s:
        s.wait(1.0 + offset_s)
        group, sent = s.leader, []
        for step in range(50):
            if step in (6, 16):
                s.act("kill" if step == 6 else "start", group, component="builder")
            sent.append(s.send())
            s.wait(0.05)
            assert step < 10 or s.is_streamed(sent[step - 10]), step
        assert s.leader != group


def start_rpc_node(s: DefaultScenario) -> None:
    """Start an rpc-node, and return just after a flashblock, so that the next one is far off."""
    node = s.network.slots[RPC_NODES[0]]
    node.is_kept_down = False
    with s.clock.as_running_loop():
        node.start()
    s.wait(2.0)
    s.next_flashblock()


def ask_for_nonce(s: DefaultScenario, address: bytes) -> list[int]:
    """Return a list that gets the rpc-node's `pending` nonce."""
    node = s.network.slots[RPC_NODES[0]]
    answers = []

    async def ask() -> None:
        answers.append(to_int(await node.component.server.call("eth_getTransactionCount", [data(address), "pending"])))

    with s.clock.as_running_loop():
        node.process.spawn(ask())
    return answers


@pytest.mark.extended
def test_nonce_counts_a_transaction_from_the_own_port_of_a_silent_builder():
    with DefaultScenario() as s:
        start_rpc_node(s)
        group = s.leader
        sent = s.send(SENDER, through=f"{group}/builder")
        s.wait(0.02)
        s.act("pause", group, component="builder")
        own, other = (ask_for_nonce(s, each.address) for each in (SENDER, BYSTANDER))
        s.wait(0.5)
        require(not s.is_streamed(sent), "the transaction is not yet in a block")
        assert (own, other) == ([1], [0])


@pytest.mark.extended
def test_nonce_waits_for_a_silent_ingress_that_has_not_refilled_a_restarted_builder():
    with DefaultScenario() as s:
        start_rpc_node(s)
        group, ingress = s.leader, s.network.slots[INGRESS]
        sent = s.send(SENDER)
        s.wait(0.05)
        with s.clock.as_running_loop():
            ingress.pause()
        for action in "kill", "start":
            s.act(action, group, component="builder")
        s.wait(0.5)
        answers = ask_for_nonce(s, SENDER.address)
        s.wait(1.5)
        require(not s.is_streamed(sent), "only the ingress has the transaction")
        with s.clock.as_running_loop():
            ingress.wake()
        assert s.until(lambda: answers, 2.0) == [1]
