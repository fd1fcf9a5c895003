"""A transaction that a user sends to any execution client's own port reaches the leader."""

import pytest

from flashblocks.chaos.simulation.schedule import INGRESS
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.chaos.simulation.scenario import DefaultScenario, require


def test_send_to_a_follower_or_a_fallback_el_is_included():
    with DefaultScenario() as s:
        ports = f"{s.followers[0]}/builder", f"{s.followers[1]}/fallback-el", f"{s.leader}/fallback-el"
        sent = [s.send(account, through=port) for account, port in zip(TEST_ACCOUNTS[-3:], ports, strict=True)]
        assert s.until(lambda: all(map(s.is_streamed, sent)), 0.6)


@pytest.mark.extended
def test_send_to_a_follower_is_relayed_when_the_ingress_links_again():
    with DefaultScenario() as s:
        follower = s.followers[0]
        ingress = s.network.slots[INGRESS]
        with s.clock.as_running_loop():
            s.network.cut_path(follower, ingress.host)
            s.network.cut_path(ingress.host, follower)
        require(
            s.until(lambda: not all(each.is_up for each in ingress.component.service.targets), 10.0), "the link is lost"
        )
        sent = s.send(through=f"{follower}/builder")
        s.wait(1.0)
        require(not s.is_streamed(sent), "only the follower has the transaction")
        s.reconnect()
        assert s.until(lambda: s.is_streamed(sent), 10.0)
        assert s.leader != follower
