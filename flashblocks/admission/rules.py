"""Whether an ingress admits a valid transaction. docs/design/admission.md explains the rules."""

import enum
from collections.abc import Callable
from typing import Final

import msgspec


class Decision(enum.Enum):
    """What becomes of a transaction. The value of a rejection is the message for its sender."""

    ADMIT = "admit"
    HOLD = "decide again when the missing nonce has arrived, or the pools have confirmed the gap"
    BUSY = "the chain is busy: transactions are arriving faster than it can include them; try again"
    NONCE_GAP = "the chain is busy: an earlier nonce of this sender is missing; send it first, then try again"


class Context(msgspec.Struct, frozen=True, kw_only=True):
    """What the ingress knows about a transaction when it decides."""

    replaces_or_fills_gap: bool
    """The sender has a transaction with this nonce or a later one waiting."""
    has_room: bool
    """Fewer than the limit would go before it, or no overload reaches up to its rank."""
    has_place: bool
    """One of the places for transactions without room is free."""
    is_stranded: bool
    """It is behind a nonce gap, and the chain is overloaded or a limit has rejected the missing nonce."""
    was_held: bool


RULES: Final[tuple[tuple[Callable[[Context], bool], Decision], ...]] = (
    (lambda send: send.replaces_or_fills_gap, Decision.ADMIT),
    (lambda send: not send.has_room and not send.has_place, Decision.BUSY),
    (lambda send: send.is_stranded and not send.was_held, Decision.HOLD),
    (lambda send: send.is_stranded, Decision.NONCE_GAP),
)


def decide(send: Context) -> Decision:
    """Return the decision of the first rule that applies. Without one, the transaction is admitted."""
    return next((decision for applies, decision in RULES if applies(send)), Decision.ADMIT)
