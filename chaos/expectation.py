"""A drill's expectations of the public stream: its behaviour during the fault and its recovery time bound."""

from __future__ import annotations

from enum import StrEnum
from typing import NoReturn

import msgspec


class StreamExpectation(StrEnum):
    """The expected behaviour of the public stream during a fault."""

    CONTINUES = "goes on"
    """The stream may pause during failover. The drill measures the time to the next flashblock."""
    SERVES = "serves"
    """The stream continues with only short pauses, no send fails, and every transaction is preconfirmed soon."""
    UNAFFECTED = "unnoticed"
    """Clients see no effect of the fault: no pause of the stream, no failed send and no long wait."""
    HALTS = "halts"
    """The stream halts without a quorum and resumes with one: guarantee 2 (nothing lost) outranks availability."""

    @classmethod
    def _missing_(cls, value: object) -> NoReturn:
        raise ValueError(f"expect cannot be {value!r}; choose from {', '.join(repr(each.value) for each in cls)}")


MAY_PAUSE = (StreamExpectation.CONTINUES, StreamExpectation.SERVES)


class RecoveryBound(msgspec.Struct, frozen=True):
    """Upper bounds on the time from a fault to the next flashblock on an idle machine, in milliseconds."""

    p50_ms: float
    p99_ms: float


BOUND_TRANSFER = RecoveryBound(200, 400)
BOUND_CONDUCTOR = RecoveryBound(300, 800)
BOUND_MEMBER = RecoveryBound(400, 1000)
BOUND_SLOW = RecoveryBound(1000, 2000)
BOUND_SLOW_DISK = RecoveryBound(700, 1000)
BOUND_NOT_SERVING = RecoveryBound(2000, 2000)
