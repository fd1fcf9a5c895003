import asyncio
import math
from random import Random

import pytest

from flashblocks.actors.rpc_node.pool_lookup import PoolLookup
from flashblocks.chaos.history import FlashblockSeen, TransactionPreconfirmed, TransactionSent
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.liveness import NOT_SERVED, ServiceCheck, lasting_faults
from tests.chaos.simulation.scenario import Scenario


def seen(number, *transactions, edge=True):
    return FlashblockSeen(0.0, "proxy", number, 1, "id", None, "hash", transactions, 1, edge)


def test_service_needs_new_transactions_in_two_blocks_at_the_edge_and_a_receipt():
    history = [TransactionSent(0.0, "old"), seen(1)]
    requested = []
    service = ServiceCheck(history, requested.append)
    history += [TransactionSent(0.0, "a"), TransactionSent(0.0, "b"), seen(2, "a"), seen(3, "b", edge=False)]
    assert service.poll() == "a subscriber got no new block"
    history += [seen(3, "old")]
    assert service.poll() == "new transactions did not reach a subscriber"
    history += [seen(3, "b"), TransactionPreconfirmed(0.0, "a", 2)]
    assert (service.poll(), requested) == ("a sender got no receipt", ["b"])
    history += [TransactionPreconfirmed(0.0, "b", 3)]
    assert service.poll() == ""


@pytest.mark.parametrize(("size", "broken"), [(2, 1), (3, 1), (4, 1), (5, 2)])
def test_lasting_faults_hit_the_leader_and_leave_a_quorum(size, broken):
    for seed in range(30):
        plans = lasting_faults(Random(seed), faults.COMMON_KINDS, list("abcde"[:size]), "b", 0.0)
        assert plans[0].group == "b" and len({plan.group for plan in plans}) == broken
        assert all(plan.lasts_s == math.inf for plan in plans)
        assert size - sum(faults.costs_a_vote(plan.kind, plan.component) for plan in plans) > size / 2


def demand_service(scenario):
    with scenario.clock.as_running_loop():
        return [each.rule for each in scenario.cluster.demand_service([])]


@pytest.mark.extended
def test_users_are_served_although_every_nonce_query_waits_for_a_hung_builder():
    with Scenario(1) as s:
        s.act("pause", s.leader, component="builder")
        assert demand_service(s) == []


@pytest.mark.extended
def test_users_are_not_served_if_every_nonce_query_takes_two_seconds(monkeypatch):
    next_nonce = PoolLookup.next_nonce

    async def delayed(*arguments):
        await asyncio.sleep(2.0)
        return await next_nonce(*arguments)

    monkeypatch.setattr(PoolLookup, "next_nonce", delayed)
    with Scenario(1) as s:
        assert demand_service(s) == [NOT_SERVED]


def test_builders_cut_hits_the_whole_group_if_no_peer_can_probe_its_own_builder():
    with Scenario(upstream_boosts=(None, "flashblocks", "subblocks")) as s:
        plan = faults.FaultPlan(0.0, faults.EDGE_CUT, s.groups[0], "builder", math.inf, 0.0)
        assert s.cluster._make_observable(plan).component == faults.GROUP
