"""What a drill expects of the public stream: how it bears the fault, and how soon it goes on."""

from __future__ import annotations

from enum import StrEnum

import msgspec


class StreamExpectation(StrEnum):
    """How the stream should bear a fault."""

    CONTINUES = "goes on"
    """It may pause while leadership moves; the time to the next flashblock is what the drill measures."""
    SERVES = "serves"
    """It goes on, and serves users meanwhile: whatever they send is preconfirmed, the stream has hardly a gap."""
    UNAFFECTED = "unnoticed"
    """Nobody outside should see anything."""
    HALTS = "halts"
    """It stops while there is no majority and goes on when there is one: promise 2 comes before availability."""


MAY_PAUSE = (StreamExpectation.CONTINUES, StreamExpectation.SERVES)


class RecoveryBound(msgspec.Struct, frozen=True):
    """How soon the next flashblock has to come on a quiet machine, milliseconds."""

    p50_ms: float
    p99_ms: float


BOUND_TRANSFER = RecoveryBound(200, 400)
BOUND_CONDUCTOR = RecoveryBound(300, 800)
BOUND_MEMBER = RecoveryBound(400, 1000)
BOUND_SLOW = RecoveryBound(1000, 2000)
BOUND_SLOW_DISK = RecoveryBound(700, 1000)
