"""Tests for how a member tells a transfer from a crash and from silence."""

import pytest

from flashblocks.raft.leader_loss import (
    CONNECTION_CLOSED,
    DISK_FULL,
    NO_HEARTBEAT,
    QUORUM_LOST,
    Cause,
    LeaderLoss,
    LeaderWatch,
)

PLANNED = LeaderLoss(Cause.TRANSFER, "", "requested by an operator")
HEARTBEAT = ("on_leader_contact", "a", 3)
NOTICE = ("on_notice", 3, PLANNED)
CLOSED = ("on_connection_closed", "a", 3)
TIMEOUT = ("on_election_timeout", 3)
SUCCESSOR = ("on_leader_contact", "c", 4)


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([CLOSED, TIMEOUT, SUCCESSOR], CONNECTION_CLOSED),
        ([TIMEOUT, CLOSED, SUCCESSOR], NO_HEARTBEAT),
        ([SUCCESSOR], NO_HEARTBEAT),
        ([TIMEOUT, HEARTBEAT], None),
        ([CLOSED, HEARTBEAT, NOTICE, SUCCESSOR], PLANNED),
        ([NOTICE, HEARTBEAT, SUCCESSOR], PLANNED),
        ([NOTICE, ("on_election_timeout", 4), ("on_connection_closed", "a", 4), SUCCESSOR], PLANNED),
        ([NOTICE, CLOSED], CONNECTION_CLOSED),
        ([NOTICE, TIMEOUT], NO_HEARTBEAT),
        ([NOTICE, ("on_notice", 3, None)], None),
        ([("on_notice", 2, PLANNED), ("on_connection_closed", "c", 3)], None),
        ([("on_notice", 3, DISK_FULL), CLOSED], DISK_FULL),
        ([("on_leader_contact", "b", 2), ("on_leader_contact", "b", 3), TIMEOUT], QUORUM_LOST),
    ],
)
def test_end_of_term(events, expected):
    losses = {}
    watch = LeaderWatch("b", losses.__setitem__)
    for method, *arguments in (HEARTBEAT, *events):
        getattr(watch, method)(*arguments)
    assert losses[3] == expected


async def test_every_member_receives_the_leaders_notice(make_group, until):
    group = make_group()
    await group.start()

    def announce_until_received():
        for node in group.nodes.values():
            node.announce(PLANNED)  # only the leader's is sent
        return all(PLANNED in losses for losses in group.leader_losses.values())

    await until(announce_until_received)
