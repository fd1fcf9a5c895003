"""The output actions of `BuilderCore`. Times are Unix seconds."""

import enum

from flashblocks.core_types import BaseAction


class CancelReason(enum.Enum):
    """Why a payload job ended. The value is the suffix of the cancellation metric."""

    RESOLVED = "resolved"
    NEW_FCU = "new_fcu"
    DEADLINE = "deadline"
    COMPLETE = "complete"
    ERROR = "error"


class BuildBaseFlashblockAction(BaseAction, frozen=True):
    """Build index 0 of this payload now, with only the forced transactions.

    For a single-flashblock block, only execute them: index 0 is built on top of them later.
    """

    payload_id: bytes


class BuildFlashblockAction(BaseAction, frozen=True):
    """Build candidates of this flashblock, replacing any other build, until the last one is published at ``due_s``.

    Attributes:
        share, shares: The block may be filled up to ``share``/``shares`` of its limits.
        last: Whether this is the block's last flashblock.
        may_be_late: Whether a long-running transaction may delay it, because it is early in the block or the only one.
    """

    payload_id: bytes
    index: int
    share: int
    shares: int
    due_s: float
    last: bool = False
    may_be_late: bool = False


class PublishAction(BaseAction, frozen=True):
    """Publish the candidate. ``late_s`` is the delay after its trigger (0 for index 0).

    ``waited`` is true if there was no candidate at the trigger and this is the first one.
    """

    payload_id: bytes
    index: int
    late_s: float
    waited: bool = False


class ScheduleTickAction(BaseAction, frozen=True):
    """Call ``step`` with a ``TickEvent`` at this time. Replaces an earlier request."""

    at_s: float


class CancelJobAction(BaseAction, frozen=True):
    """Stop all work on this payload and discard whatever was built but not published."""

    payload_id: bytes
    reason: CancelReason
    unpublished: bool


Action = BuildBaseFlashblockAction | BuildFlashblockAction | PublishAction | ScheduleTickAction | CancelJobAction
