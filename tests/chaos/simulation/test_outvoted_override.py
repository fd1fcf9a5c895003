"""Subscribers are told of a rewind when a quorum replaces an override's blocks, and the edge follows the quorum."""

from itertools import permutations

import pytest

from flashblocks.chaos.history import FlashblockSeen, GapAnnounced, RewindAnnounced
from flashblocks.chaos.simulation.observer import EDGE
from flashblocks.chaos.simulation.schedule import PROXIES
from flashblocks.replicated_state.commands import Claim, Rewind
from flashblocks.wire.hexadecimal import data
from tests.chaos.simulation.overrides import cut_all_links, lead_alone, propose, restore, state_of
from tests.chaos.simulation.scenario import Scenario, require
from tests.support.seeds import seeds

pytestmark = pytest.mark.extended

RULES_OF_ONE_EPOCH = {
    *("equivocation", "lost flashblock", "lost transaction", "came later", "reordered"),
    *("discarded block served", "stale pending", "pending diverges"),
}
"""The checker tells discarded flashblocks by their epoch, so it counts an override's in the quorum's own as lost."""


def cut_edge(s, groups):
    with s.clock.as_running_loop():
        for group in groups:
            s.network.cut_path(group, EDGE)
            s.network.cut_path(EDGE, group)


def rewind(s, leader, depth=0):
    state = state_of(s, leader)
    number = state.head_number - depth
    propose(s, leader, Rewind(state.epoch + 1, leader, number, state.hash_at(number), "a test"))
    require(s.until(lambda: state_of(s, leader).rewinds, 2.0), "the chain was rewound")


def override_the_leader(s, seconds=2.5):
    leader, others = s.leader, s.followers
    cut_all_links(s)
    lead_alone(s, leader, seconds)
    return leader, others


def quorum_is_behind(s):
    leader, others = override_the_leader(s, 4.0)
    restore(s, permutations(others, 2))
    return leader


def override_has_sealed_nothing(s):
    leader, others = s.leader, s.followers
    require(s.until(lambda: (block := state_of(s, leader).open_block) and block.last_index == 0, 2.0), "a new block")
    s.isolate(*s.groups)
    s.wait(0.55)
    s.call(leader, "conductor_overrideLeader", True)
    require(s.until(lambda: s.conductor(leader).state_selector.override_active, 4.0), "the override is active")
    published = s.conductor(leader).stream.published_count
    require(s.until(lambda: s.conductor(leader).stream.published_count > published, 2.0), "it has published")
    s.wait(0.01)
    s.act("kill", leader)
    restore(s, permutations(others, 2))
    return leader


def quorum_is_level(s):
    leader, others = override_the_leader(s)
    cut_edge(s, others)
    restore(s, permutations(others, 2))
    s.wait(5.0)
    return leader


def quorum_is_ahead(s):
    leader = quorum_is_level(s)
    s.act("kill", leader)
    s.wait(4.0)
    return leader


def quorum_has_rewound_its_own_blocks(s):
    leader = quorum_is_level(s)
    rewind(s, next(group for group in s.groups if s.conductor(group).raft.is_leader), 1)
    s.wait(1.0)
    return leader


def chain_was_rewound_before(s):
    rewind(s, s.leader)
    s.wait(1.0)
    return quorum_is_behind(s)


def proxies_restart_during_the_override(s):
    leader, others = override_the_leader(s)
    with s.clock.as_running_loop():
        for proxy in PROXIES:
            s.network.slots[proxy].kill()
            s.network.slots[proxy].start()
    s.wait(2.0)
    restore(s, permutations(others, 2))
    return leader


def override_has_a_claim_that_the_quorum_lacks(s):
    leader, others = s.leader, s.followers
    s.isolate(*s.groups)
    propose(s, leader, Claim(state_of(s, leader).epoch + 1, leader))
    s.wait(1.0)
    lead_alone(s, leader)
    restore(s, permutations(others, 2))
    return leader


def peers_saw_an_ordinary_failover(s):
    leader, others = s.leader, s.followers
    cut_edge(s, others)
    s.isolate(leader)
    s.act("kill", leader)
    s.wait(1.0)
    s.act("start", leader)
    s.wait(1.0)
    lead_alone(s, leader, 4.0)
    return leader


def group_was_behind(s):
    stale = s.followers[0]
    others = [group for group in s.groups if group != stale]
    s.isolate(stale)
    s.wait(3.0)
    s.act("kill", *others)
    s.wait(1.0)
    lead_alone(s, stale, 6.0)
    s.act("start", *others)
    return stale


def quorum_never_stopped(s):
    follower = s.followers[0]
    s.isolate(follower)
    cut_edge(s, [group for group in s.groups if group != follower])
    s.wait(1.0)
    lead_alone(s, follower, 4.0)
    require(state_of(s, follower).epoch == state_of(s, s.leader).epoch, "the override has the quorum's epoch")
    return follower


def quorum_never_stopped_since_a_rewind(s):
    rewind(s, s.leader)
    s.wait(1.0)
    return quorum_never_stopped(s)


def kept_by(s, source):
    """Return the last flashblock of each block that a subscriber has after the rewinds, and the gaps that remain."""
    blocks, gaps = {}, set()
    for event in (each for each in s.cluster.history if getattr(each, "source", "") == source):
        if isinstance(event, RewindAnnounced):
            blocks = {number: each for number, each in blocks.items() if number <= event.number}
            gaps = {number for number in gaps if number <= event.number}
        elif isinstance(event, GapAnnounced):
            gaps.add(event.number)
        elif isinstance(event, FlashblockSeen):
            blocks[event.number] = event
    return blocks, gaps


def outvote(s, steps):
    """Run the steps and heal the network. Both proxies' subscribers must then have exactly the quorum's blocks."""
    standalone = steps(s)
    s.wait(3.0)
    s.reconnect()
    s.act("start", standalone)
    require(s.until(lambda: s.conductor(standalone).state_selector.standalone is None, 10.0), "the override ends")
    s.wait(4.0)
    state = state_of(s, s.leader)
    for proxy in PROXIES:
        blocks, gaps = kept_by(s, proxy)
        numbers = range(min(blocks), state.head_number)
        assert [blocks[each].block_hash for each in numbers] == [data(state.hash_at(each)) for each in numbers]
        assert not gaps


def case(steps, *allowed_rules, tier=pytest.mark.release):
    return pytest.param(steps, set(allowed_rules), marks=tier, id=steps.__name__)


@pytest.mark.parametrize("seed", seeds(0, 1))
@pytest.mark.parametrize(
    ("steps", "allowed_rules"),
    [
        case(quorum_is_behind, tier=pytest.mark.extended),
        case(quorum_is_level),
        case(quorum_is_ahead, "stalled", tier=pytest.mark.extended),  # the proxies reach no leader for a while
        case(quorum_has_rewound_its_own_blocks),
        case(chain_was_rewound_before),
        case(override_has_sealed_nothing),
        case(override_has_a_claim_that_the_quorum_lacks),
        case(peers_saw_an_ordinary_failover),
        case(proxies_restart_during_the_override),
        case(group_was_behind, "equivocation", "stale pending", "null pending"),  # it has replaced committed blocks
        case(quorum_never_stopped, *RULES_OF_ONE_EPOCH, tier=pytest.mark.extended),
        case(quorum_never_stopped_since_a_rewind, *RULES_OF_ONE_EPOCH, "duplicate", "gap"),
    ],
)
def test_quorum_replaces_the_blocks_with_a_rewind(steps, allowed_rules, seed):
    with Scenario(seed=seed) as s:
        outvote(s, steps)
        assert s.finish().keys() <= allowed_rules, "all nodes agree, and every transaction is mined"


@pytest.mark.release
def test_development_chain_drops_no_transaction_of_the_replaced_blocks():
    with Scenario(seed=4, rewindable=True) as s:
        outvote(s, quorum_is_ahead)
        assert s.finish().keys() <= {"stalled"}


def test_checker_fails_a_proxy_that_announces_no_rewind(monkeypatch):
    monkeypatch.setattr("flashblocks.websocket_proxy.ordering.StreamMerger._track_override", lambda *_: None)
    with Scenario() as s:
        quorum_is_behind(s)
        s.wait(6.0)
        s.reconnect()
        assert "lost flashblock" in s.finish()
