"""What a drill or a test expects: the stream's behaviour during the fault, its recovery time, and service levels."""

import math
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


class ServiceLimits(msgspec.Struct, frozen=True, omit_defaults=True):
    """The worst service levels that pass. With None, any value does."""

    wait_ms_p99_max: float | None = None
    wait_ms_max: float | None = None
    failed_share_max: float | None = None
    unavailable_s_max: float | None = None

    def validate(self, tps: float) -> None:
        """Raise ValueError for a limit that no run can meet, or that no run can exceed."""
        for name, value in msgspec.structs.asdict(self).items():
            if value is None:
                continue
            is_number = isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
            if name.startswith("wait") and not (is_number and value > 0):
                raise ValueError(f"{name} must be a number greater than 0, not {value!r}")
            if not (is_number and value >= 0):
                raise ValueError(f"{name} must be a number, 0 or more, not {value!r}")
            if name == "failed_share_max" and value >= 1:
                raise ValueError(f"{name} must be less than 1, such as 0.01 for 1 %, not {value!r}")
            if not tps:
                raise ValueError(f"{name} is measured with the load, so tps must be greater than 0")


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
