"""Whether a leader gives up leadership, and to whom. docs/design/leadership.md explains the rules."""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum
from typing import Final

import msgspec

from flashblocks.conductor.faults import FAULT_TABLE, Evidence, Fault, Faults
from flashblocks.conductor.health import Readiness
from flashblocks.conductor.history import TRIAL_S, LeadershipHistory, Outcome
from flashblocks.conductor.successors import Successor

STALLS_MAX: Final = 30
"""While all hosts lack CPU time, a timeout counts only once it has lasted for this many of their stalls."""
TRANSFER_RETRY_S: Final = 1.0
"""The pause after a failed transfer to a peer. A leader cannot commit during a transfer, and so could not recover."""


class StayReason(Enum):
    """Why a node does not transfer leadership. The value completes the sentence "It stays, because"."""

    NOT_LEADER = "it does not lead"
    HEALTHY = "no fault calls for a transfer"
    OPERATOR = "an operator has paused or overridden it"
    NO_BETTER_PEER = "no other group would do better"
    STARVED = "every group lacks CPU time"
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
) -> TransferPlan:
    """Return what a leader with these faults does.

    Each pair of a fault and a peer is considered by itself, so a further fault can only bring the transfer forward.

    Args:
        peers: The other voters, best first.
        stall_s: How long both this conductor and its peers have recently had to wait for a CPU.
        is_pinned: Whether an operator has taken control of this leader.
    """
    serious = [fault for fault in sorted(faults) if FAULT_TABLE[fault].evidence is not Evidence.NONE]
    if not serious:
        return Stay(StayReason.HEALTHY)
    if is_pinned:
        return Stay(StayReason.OPERATOR)
    stay = Stay(StayReason.NO_BETTER_PEER)
    for peer in sorted(peers, key=lambda each: _rank(now, each, history)):
        for fault in serious:
            if not _is_better(peer.readiness, fault):
                continue
            is_certain = FAULT_TABLE[fault].evidence is Evidence.CERTAIN
            proven_at = -math.inf if is_certain else faults[fault] + STALLS_MAX * stall_s
            due_at = max(proven_at, _eligible_at(peer, fault, history))
            if now >= due_at:
                return Transfer(peer.node, fault)
            if due_at < stay.until:
                stay = Stay(StayReason.STARVED if due_at == proven_at else StayReason.PEERS_FAILED, due_at)
    return stay


def _is_better(readiness: Readiness, fault: Fault) -> bool:
    """Compare strictly, because two equally ready groups would otherwise pass leadership back and forth."""
    return readiness.value > FAULT_TABLE[fault].readiness.value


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
    if peer.readiness is Readiness.UNKNOWN:  # nothing shows that it has recovered
        return last.ended_at + TRIAL_S
    return last.ended_at + (TRANSFER_RETRY_S if last.outcome is Outcome.NOT_ELECTED else 0.0)
