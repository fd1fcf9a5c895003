"""Which losses of directories would make a start replace sealed blocks."""

from itertools import product

import pytest
from msgspec.structs import replace

from flashblocks.actors.cluster.storage.recoverable import (
    EVEN_VOTERS_MAX,
    Blocks,
    GroupData,
    RaftLog,
    find_gap,
    find_lost_quorum,
    find_outvoting,
    find_override,
    find_shortfall,
)
from flashblocks.raft.log_statuses import EARLY_VOTERS_MAX

HEAD = 1000
RPC = Blocks("rpc-0/rpc-node", HEAD)


def group(index, log=HEAD, fallback=HEAD, builder=None, voters=3, **fields):
    """Return a group with these heads. A `log` of None is lost, and so is a client at block 0."""
    name = f"sequencer-{index}"
    names = tuple(f"sequencer-{each}" for each in range(voters))
    raft = None if log is None else RaftLog(**{"head": log, "earliest": 1, "voters": names, **fields})
    builder = fallback if builder is None else builder
    return GroupData(name, Blocks(f"{name}/fallback-el", fallback), Blocks(f"{name}/builder", builder), raft)


def groups(*heads, **fields):
    return [group(index, head, head or 0, voters=len(heads), **fields) for index, head in enumerate(heads)]


@pytest.mark.parametrize("has_edge", [False, True])
@pytest.mark.parametrize("oldest_in_log", [1, HEAD - 255])
def test_every_subset_of_three_groups_directories(has_edge, oldest_in_log):
    edge = [RPC] * has_edge
    for kept in product(product((False, True), repeat=3), repeat=3):
        logs, fallbacks, builders = zip(*kept, strict=True)
        found = [
            group(index, HEAD if log else None, HEAD * fallback, HEAD * builder, earliest=oldest_in_log)
            for index, (log, fallback, builder) in enumerate(kept)
        ]
        has_client = any(fallbacks) or any(builders)
        if any(logs):
            is_recoverable = has_client or oldest_in_log == 1
        else:
            is_recoverable = all(fallbacks) or not (has_client or has_edge)
        shortfall = find_shortfall(found, edge, 0) or find_gap(found, edge)
        assert (shortfall is None) == is_recoverable, kept
        assert shortfall is None or (shortfall.shown.head, shortfall.recoverable) == (HEAD, 0)
        assert bool(find_lost_quorum(found)) == (sum(logs) == 1), kept


@pytest.mark.parametrize(("voters", "lost_max"), [(1, 0), (2, 1), (3, 1), (4, 2), (5, 2), (6, 2), (7, 3), (8, 3)])
def test_any_surviving_group_is_started_but_a_lost_quorum_is_named(voters, lost_max):
    assert EVEN_VOTERS_MAX == EARLY_VOTERS_MAX
    for lost in range(voters + 1):
        found = groups(*[None] * lost, *[HEAD] * (voters - lost))
        assert (find_shortfall(found, [RPC], 0) is None) == (lost < voters)
        assert find_lost_quorum(found) == [each.name for each in found[:lost] if lost_max < lost < voters]


@pytest.mark.parametrize(
    ("heads", "recoverable"),
    [
        ((HEAD, HEAD, 5), None),
        ((HEAD, None, 5), None),
        ((HEAD, 5, None, None, 5), None),
        ((HEAD, 5, 7), 7),
        ((HEAD, HEAD, 5, 5, 5), 5),
        ((HEAD - 1,) * 3, HEAD - 1),
        ((None, None, 5), 5),
    ],
)
def test_reverted_groups_are_refused_if_they_can_elect_a_leader_or_are_all_that_is_left(heads, recoverable):
    shortfall = find_shortfall(groups(*heads), [RPC], 0)
    assert (shortfall and shortfall.recoverable) == recoverable


def test_a_current_group_shows_that_the_others_were_reverted():
    assert find_shortfall(groups(5, 5, HEAD), [], 0).shown.directory == "sequencer-2/fallback-el"


def test_members_that_cannot_vote_are_no_reverted_quorum():
    removed = [group(0, voters=1, version=3), *groups(5, 5, 5)[1:]]
    refilling = [group(0), *groups(5, 5, 5, is_rejoining=True)[1:]]
    assert find_shortfall(removed, [RPC], 0) is find_shortfall(refilling, [RPC], 0) is None
    assert (find_lost_quorum(removed), find_lost_quorum(refilling)) == ([], ["sequencer-1", "sequencer-2"])


def test_only_a_rewind_that_a_directory_has_missed_explains_its_blocks():
    rewound = groups(5, 5, 5, rewind_epoch=7)
    assert find_shortfall(rewound, [replace(RPC, rewind_epoch=6)], 0) is None
    assert find_shortfall(rewound, [replace(RPC, rewind_epoch=7)], 0).recoverable == 5


def test_blocks_of_an_override_count_while_its_group_has_them():
    others = groups(5, 5, 5)[1:]
    assert find_shortfall([group(0, log=5), *others], [RPC], 0) is None
    assert find_shortfall([group(0, log=5, fallback=HEAD - 1), *others], [RPC], 0) is None
    assert find_shortfall([group(0, log=5, fallback=HEAD - 2), *others], [RPC], 0)
    assert find_shortfall([group(0, log=None, fallback=0), *others], [RPC], 0)


def overridden(index=0, fallback=HEAD, **fields):
    return replace(group(index, log=5, fallback=fallback, **{"epoch": 1, **fields}), override_epoch=1)


@pytest.mark.parametrize(
    ("first", "is_found"),
    [
        pytest.param(overridden(), True, id="recorded"),
        pytest.param(overridden(rewind_epoch=1), True, id="recorded after a rewind"),
        pytest.param(overridden(epoch=2, owner="sequencer-0"), True, id="partly committed"),
        pytest.param(overridden(epoch=2, owner="sequencer-1", rewind_epoch=2), False, id="outvoted"),
        pytest.param(overridden(fallback=5), False, id="without a sealed block"),
        pytest.param(group(0, log=5, epoch=1), True, id="of an earlier release"),
        pytest.param(group(0, log=5, epoch=1, rewind_epoch=1), False, id="a client that has yet to rewind"),
        pytest.param(group(0, log=2, epoch=1), False, id="given up by the operator"),
    ],
)
def test_override_is_found_by_its_record_or_its_blocks(first, is_found):
    assert find_override([first, *groups(5, 5, 5, epoch=1)[1:]]) == (first if is_found else None)


def test_the_later_of_two_overrides_counts():
    assert find_override([overridden(0, fallback=20), overridden(1), group(2, 5, 5)]).name == "sequencer-1"


@pytest.mark.parametrize(
    ("log", "outvotes"),
    [
        ({"log": 5, "has_open_block": True}, False),
        ({"log": 6}, False),
        ({"log": 6, "has_open_block": True}, True),
        ({"log": 5, "epoch": 2, "owner": "sequencer-1"}, True),
        ({"log": 9, "epoch": 2, "owner": "sequencer-0"}, False),
    ],
)
def test_a_log_outvotes_an_override_with_a_later_epoch_or_a_second_block(log, outvotes):
    standalone, other = overridden(), group(1, fallback=5, **{"epoch": 1, **log})
    assert find_outvoting(standalone, [standalone, other, group(2, log=None)]) == [other] * outvotes


def test_without_logs_every_voter_needs_every_block():
    whole = [group(index, log=None) for index in range(2)]
    behind = group(2, log=None, fallback=HEAD - 1)
    assert find_shortfall([*whole, behind], [], 0).recoverable == HEAD - 1
    assert find_shortfall([*whole, replace(behind, is_voter=False)], [], 0) is None
    assert find_shortfall([*whole, behind], [], HEAD) is None, "the log of a restored chain begins at its backup"


def test_clients_must_reach_the_oldest_block_of_a_log():
    assert find_gap([group(0, fallback=0, builder=744, earliest=745)], []) is None
    assert find_gap([group(0, fallback=0, builder=743, earliest=745)], []).shown.directory == "sequencer-0/conductor"
