"""Whether a leader gives up leadership, and to whom. docs/design/leadership.md explains the rules."""

import math
from collections.abc import Iterator, Sequence
from enum import Enum
from typing import Final

import msgspec

from flashblocks.conductor.faults import BUILDER, CONDUCTOR, FAULT_TABLE, Evidence, Fault, Faults
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.history import FAILURES_TOLERATED, TRIAL_S, LeadershipHistory, Outcome
from flashblocks.conductor.successors import Successor

STALLS_MAX: Final = 30
"""While all hosts lack CPU time, a timeout counts only once it has lasted for this many of their stalls."""
LARGE_BLOCK_BYTES: Final = 1536 * 1024
"""A block full of transfers has 1.3 MB with its receipts, and is not large."""
LARGE_BLOCK_S_PER_BYTE: Final = 2e-6
"""Upstream's programs pass a block on as JSON several times, and report no progress. This suffices on two cores."""
TRANSFER_RETRY_S: Final = 1.0
"""The pause after a failed transfer to a peer. A leader cannot commit during a transfer, and so could not recover."""
SLOW_LINK_REMEMBERED_S: Final = 300.0
"""Only a leader sends enough to find out that its link is slow. It reports that for this long, also as a follower."""


class StayReason(Enum):
    """Why a node does not transfer leadership. The value completes the sentence "It stays, because"."""

    NOT_LEADER = "it does not lead"
    HEALTHY = "no fault calls for a transfer"
    OPERATOR = "an operator has paused or overridden it"
    NO_BETTER_PEER = "no other group would do better"
    STARVED = "every group lacks CPU time"
    LARGE_BLOCK = "its programs may be working on a large block"
    PEERS_FAILED = "the healthier groups have just failed to lead"


class Transfer(msgspec.Struct, frozen=True):
    """Transfer leadership to `target`, because of `fault`."""

    target: str
    fault: Fault


class Stay(msgspec.Struct, frozen=True):
    """Keep leadership. Unless something else changes, `reason` holds until `until`."""

    reason: StayReason
    until: float = math.inf


TransferPlan = Transfer | Stay


def plan_transfer(
    now: float,
    faults: Faults,
    history: LeadershipHistory,
    peers: Sequence[Successor],
    stall_s: float,
    *,
    is_pinned: bool = False,
    block_bytes: int = 0,
    link_was_fast: bool = False,
) -> TransferPlan:
    """Return what a leader with these faults does.

    Each pair of a fault and a peer is considered by itself, so a further fault can only bring the transfer forward.

    Args:
        peers: The other voters, best first.
        stall_s: How long both this conductor and its peers have recently had to wait for a CPU.
        is_pinned: Whether an operator has taken control of this leader.
        block_bytes: The size of the block that upstream's programs are sealing or importing.
        link_was_fast: Whether this leader's link has carried such entries on time before.
    """
    serious = [fault for fault in sorted(faults) if FAULT_TABLE[fault].evidence is not Evidence.NONE]
    if not serious:
        return Stay(StayReason.HEALTHY)
    if is_pinned:
        return Stay(StayReason.OPERATOR)
    stay = Stay(StayReason.NO_BETTER_PEER)
    block_s = block_bytes * LARGE_BLOCK_S_PER_BYTE if block_bytes > LARGE_BLOCK_BYTES else 0.0
    no_faster = _no_faster_peers(peers, link_was_fast=link_was_fast)
    for peer in sorted(peers, key=lambda each: _rank(now, each, history)):
        for fault in serious:
            readiness = _readiness_against(peer, fault)
            if not _is_better(readiness, fault) or (fault is Fault.LINK_SLOW and peer in no_faster):
                continue
            waits = [
                *_waits_for_proof(fault, faults[fault], stall_s, block_s),
                Stay(StayReason.PEERS_FAILED, _eligible_at(peer, fault, history)),
            ]
            longest = max(waits, key=lambda each: each.until)
            if now >= longest.until:
                return Transfer(peer.node, fault)
            if longest.until < stay.until:
                stay = longest
    return stay


def _waits_for_proof(fault: Fault, began_at: float, stall_s: float, block_s: float) -> Iterator[Stay]:
    """Yield what else could explain a timeout, and until when."""
    row = FAULT_TABLE[fault]
    if row.evidence is Evidence.TIMEOUT:
        yield Stay(StayReason.STARVED, began_at + STALLS_MAX * stall_s)
        if row.component != CONDUCTOR:
            yield Stay(StayReason.LARGE_BLOCK, began_at + block_s)


def _readiness_against(peer: Successor, fault: Fault) -> Readiness:
    """A link that was slow may have recovered. That is worth a try, unless the leader lacks only its builder."""
    return peer.readiness if FAULT_TABLE[fault].component == BUILDER else peer.reported


def _is_better(readiness: Readiness, fault: Fault) -> bool:
    """Compare strictly, because two equally ready groups would otherwise pass leadership back and forth."""
    return readiness.value > FAULT_TABLE[fault].readiness.value


def _no_faster_peers(peers: Sequence[Successor], *, link_was_fast: bool) -> Sequence[Successor]:
    """Return the peers whose links are probably no faster than a slow one of this leader.

    After several slow leaders those are all, unless this leader's link has shown that links can be fast.
    """
    slow = [peer for peer in peers if peer.link_was_slow]
    if link_was_fast:
        return slow if len(slow) < len(peers) else ()
    return peers if len(slow) >= FAILURES_TOLERATED else slow


def _rank(now: float, peer: Successor, history: LeadershipHistory) -> tuple[int, float]:
    """Rank a suspected peer like one whose readiness is unknown, and the most recent failure last."""
    suspected_until = history.suspected_until(peer.node)
    if now >= suspected_until:
        return -peer.readiness.value, now
    return -min(peer.readiness.value, Readiness.UNKNOWN.value), suspected_until


def _eligible_at(peer: Successor, fault: Fault, history: LeadershipHistory) -> float:
    if not _is_better(Readiness.UNKNOWN, fault):  # this leader still serves users, and so has something to lose
        return history.suspected_until(peer.node)
    last = history.last_attempt(peer.node)
    if last is None or last.outcome is Outcome.SERVED:
        return -math.inf
    if peer.reported is Readiness.UNKNOWN:  # nothing shows that it has recovered
        return last.ended_at + TRIAL_S
    return last.ended_at + (TRANSFER_RETRY_S if last.outcome is Outcome.NOT_ELECTED else 0.0)
