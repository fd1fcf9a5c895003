import math
from random import Random

import pytest

from flashblocks.chaos.history import FlashblockSeen, TransactionPreconfirmed, TransactionSent
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.liveness import ServiceCheck, lasting_faults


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
