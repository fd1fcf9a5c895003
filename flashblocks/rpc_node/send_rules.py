"""What an rpc-node does next with a send. docs/design/transactions.md explains the rules."""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

STANDBY_AFTER_S: Final = 0.45
"""How long an ingress must have counted as silent before the standby takes its place."""
SILENT_INGRESS_S_MAX: Final = 8.0
"""How long a silent ingress may still accept a transaction that another has rejected."""
NOT_STORED_S_MAX: Final = 3.0
"""How long a send waits for its flashblock if an ingress has forwarded the transaction, but none has stored it."""


class Outcome(Enum):
    """What has become of a send at one ingress."""

    UNASKED = auto()
    PENDING = auto()
    ACCEPTED = auto()
    KNOWN = auto()  # rejected as "already known"
    REJECTED = auto()
    NOT_STORED = auto()  # forwarded to the pools, but the disk is failing
    FAILED = auto()  # no response


class Attempt(NamedTuple):
    """One ingress's part in a send. `silent_s` is how long the ingress has been silent, or None if it is not."""

    outcome: Outcome
    silent_s: float | None = None


class SendStep(Enum):
    """What the rpc-node does next."""

    ASK_INGRESSES = auto()
    ASK_STANDBY = auto()
    WAIT = auto()
    ACCEPT = auto()
    REJECT = auto()
    REPORT_NOT_STORED = auto()


class Send(NamedTuple):
    """What is known about a send.

    Attributes:
        ingresses: In the configured order. The first is the usual one.
        preferred: The index of the ingress that was asked first.
        is_included: Whether a flashblock or a block has the transaction.
    """

    ingresses: Sequence[Attempt]
    standby: Outcome = Outcome.UNASKED
    preferred: int = 0
    is_included: bool = False
    waited_s: float = 0.0

    def has(self, outcome: Outcome) -> bool:
        """Return whether an ingress or the standby has this outcome."""
        return self.standby is outcome or any(each.outcome is outcome for each in self.ingresses)

    def has_responsive(self, outcome: Outcome) -> bool:
        """Return whether an ingress that is not silent has this outcome."""
        return Attempt(outcome) in self.ingresses


def _usual_ingress_rejected_alone(send: Send) -> bool:
    if not send.ingresses or send.ingresses[0].outcome not in (Outcome.KNOWN, Outcome.REJECTED):
        return False
    return send.standby is Outcome.UNASKED and all(each.outcome is Outcome.UNASKED for each in send.ingresses[1:])


def _can_ask_another(send: Send) -> bool:
    return send.has_responsive(Outcome.UNASKED) and not send.has(Outcome.REJECTED)


def _flashblock_is_overdue(send: Send) -> bool:
    is_late = send.waited_s >= NOT_STORED_S_MAX
    return send.has(Outcome.NOT_STORED) and is_late and not send.has_responsive(Outcome.PENDING)


def _nothing_else_may_accept(send: Send) -> bool:
    if not send.has(Outcome.REJECTED) or send.has_responsive(Outcome.PENDING):
        return False
    if not send.has(Outcome.PENDING) or send.waited_s >= SILENT_INGRESS_S_MAX:
        return True
    return send.ingresses[send.preferred].outcome is Outcome.REJECTED


def _every_ingress_is_lost(send: Send) -> bool:
    are_lost = (each.outcome is Outcome.FAILED or (each.silent_s or 0) >= STANDBY_AFTER_S for each in send.ingresses)
    return send.standby is Outcome.UNASKED and not send.has(Outcome.REJECTED) and all(are_lost)


RULES: Final[tuple[tuple[Callable[[Send], bool], SendStep], ...]] = (
    (lambda send: send.has(Outcome.ACCEPTED), SendStep.ACCEPT),
    (_usual_ingress_rejected_alone, SendStep.REJECT),
    (lambda send: send.is_included or send.has(Outcome.KNOWN), SendStep.ACCEPT),
    (_can_ask_another, SendStep.ASK_INGRESSES),
    (_flashblock_is_overdue, SendStep.REPORT_NOT_STORED),
    (lambda send: send.has(Outcome.NOT_STORED), SendStep.WAIT),
    (_nothing_else_may_accept, SendStep.REJECT),
    (_every_ingress_is_lost, SendStep.ASK_STANDBY),
)


def decide_send(send: Send) -> SendStep:
    """Return the step of the first rule that applies. Without one, the rpc-node waits."""
    return next((step for applies, step in RULES if applies(send)), SendStep.WAIT)
