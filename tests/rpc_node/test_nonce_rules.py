"""The decision on a `pending` nonce: one case for each rule, and what must hold in every combination of states."""

import math
from itertools import combinations_with_replacement, product

import pytest

from flashblocks.rpc_node.nonce_rules import (
    DOUBT_S_MAX,
    IngressReply,
    NonceQuery,
    NonceStep,
    PoolReply,
    Reply,
    decide_nonce,
)

ANSWERED = IngressReply(Reply.ANSWERED)
LOST = IngressReply(Reply.FAILED, unheard_s=2.0)
SILENT = IngressReply(Reply.UNASKED, is_silent=True, unheard_s=2.0)
LONG_LOST = IngressReply(Reply.FAILED, lost_s=DOUBT_S_MAX)
POOL = PoolReply(Reply.ANSWERED)
DEAD_POOL = PoolReply(Reply.FAILED)
SILENT_POOL = PoolReply(Reply.UNASKED, is_silent=True)

CASES = {
    "a slow ingress": ([ANSWERED, IngressReply(Reply.PENDING)], [POOL], NonceStep.WAIT),
    "every ingress": ([ANSWERED, ANSWERED], [PoolReply(Reply.UNASKED)], NonceStep.ANSWER),
    "no peer at all": ([], [], NonceStep.ANSWER),
    "the builder of that time": ([SILENT], [POOL._replace(building_s=2.0), DEAD_POOL], NonceStep.ANSWER),
    "a later builder": ([SILENT], [POOL._replace(building_s=1.0), DEAD_POOL], NonceStep.REPORT_UNKNOWN),
    "a missing ingress": ([ANSWERED, LOST], [PoolReply(Reply.UNASKED)], NonceStep.ASK_POOLS),
    "no ingress": ([], [PoolReply(Reply.UNASKED)], NonceStep.ASK_POOLS),
    "a slow pool": ([LONG_LOST], [POOL, PoolReply(Reply.PENDING)], NonceStep.WAIT),
    "every pool": ([LOST], [POOL, POOL._replace(up_s=2.0)], NonceStep.ANSWER),
    "a restarted pool": ([LOST], [POOL, POOL._replace(up_s=1.0)], NonceStep.REPORT_UNKNOWN),
    "a peer that missed a revert": ([IngressReply(Reply.REJECTED)], [POOL, DEAD_POOL], NonceStep.ANSWER),
    "the doubt has ended": ([LONG_LOST], [POOL, DEAD_POOL], NonceStep.ANSWER),
    "a pool falls silent": ([LOST], [POOL, PoolReply(Reply.PENDING, is_silent=True)], NonceStep.WAIT),
    "both are known to be silent": ([SILENT], [POOL, SILENT_POOL], NonceStep.REPORT_UNKNOWN),
    "nothing answers": ([LONG_LOST], [DEAD_POOL], NonceStep.REPORT_UNKNOWN),
}


@pytest.mark.parametrize("case", CASES)
def test_rule(case: str) -> None:
    ingresses, pools, expected = CASES[case]
    assert decide_nonce(NonceQuery(ingresses, pools)) is expected


def may_hide_a_transaction(ingress: IngressReply, pools: tuple[PoolReply, ...]) -> bool:
    """Return whether the last transaction of a recently lost ingress may be in none of the pools that responded."""
    if ingress.reply in (Reply.ANSWERED, Reply.REJECTED) or ingress.lost_s >= DOUBT_S_MAX:
        return False
    age_s = min(ingress.unheard_s, DOUBT_S_MAX)
    if any(pool.building_s is not None and pool.building_s >= age_s for pool in pools):
        return False
    return any(pool.reply not in (Reply.ANSWERED, Reply.REJECTED) or pool.up_s < age_s for pool in pools)


@pytest.mark.parametrize(
    ("ingress_count", "pool_count"), [(0, 3), (1, 2), (2, 1), pytest.param(2, 3, marks=pytest.mark.release)]
)
def test_every_combination(ingress_count: int, pool_count: int) -> None:
    ingresses = [IngressReply(*each) for each in product(Reply, (False, True), (2.0, math.inf), (0.0, DOUBT_S_MAX))]
    pools = [PoolReply(*each) for each in product(Reply, (False, True))]
    pools += [POOL._replace(up_s=1.0), *(POOL._replace(building_s=each) for each in (1.0, 2.0, DOUBT_S_MAX))]
    for fields in product(
        combinations_with_replacement(ingresses, ingress_count), combinations_with_replacement(pools, pool_count)
    ):
        query = NonceQuery(*fields)
        step = decide_nonce(query)
        replies = {each.reply for each in (*query.ingresses, *query.pools)}
        is_in_doubt = any(may_hide_a_transaction(each, query.pools) for each in query.ingresses)
        if step is NonceStep.ANSWER:
            assert Reply.ANSWERED in replies and not is_in_doubt, query
            needs_pools = any(each.reply is not Reply.ANSWERED for each in query.ingresses) or not query.ingresses
            awaited = (*query.ingresses, *(query.pools if needs_pools else ()))
            assert all(each.is_silent or each.reply is not Reply.PENDING for each in awaited), query
        elif step is NonceStep.REPORT_UNKNOWN:
            assert is_in_doubt or Reply.ANSWERED not in replies, query
        elif step is NonceStep.ASK_POOLS:
            assert PoolReply(Reply.UNASKED) in query.pools, query
        else:
            assert Reply.PENDING in replies, query
