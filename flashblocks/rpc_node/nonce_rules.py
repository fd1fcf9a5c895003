"""What an rpc-node does next with a query for a `pending` nonce. docs/design/transactions.md explains the rules.

An accepted transaction is at its ingress, and in the pool of the builder that was active then. The nonce is therefore
right once every ingress has answered, or a pool that has what the missing ingresses accepted.
"""

import math
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Final, NamedTuple

DOUBT_S_MAX: Final = 5.0
"""How long a lost ingress makes the nonce unknown. A killed one restarts sooner, and wallets cannot send meanwhile."""


class Reply(Enum):
    """What has become of the query at one peer."""

    UNASKED = auto()
    PENDING = auto()
    ANSWERED = auto()
    REJECTED = auto()  # it has nothing that counts, as after a revert that it has missed
    FAILED = auto()  # no response


RESPONSES: Final = (Reply.ANSWERED, Reply.REJECTED)


class IngressReply(NamedTuple):
    """One ingress's part in a query, with the seconds since its last response, and since it was found to be lost."""

    reply: Reply
    is_silent: bool = False
    unheard_s: float = math.inf
    lost_s: float = 0.0


class PoolReply(NamedTuple):
    """One pool's part in a query, with the seconds since its restart, and since it became the active builder's."""

    reply: Reply
    is_silent: bool = False
    up_s: float = math.inf
    building_s: float | None = None


class NonceStep(Enum):
    """What the rpc-node does next."""

    ASK_POOLS = auto()
    WAIT = auto()
    ANSWER = auto()
    REPORT_UNKNOWN = auto()


class NonceQuery(NamedTuple):
    """What is known about a query, once the ingresses that are not silent have been asked."""

    ingresses: Sequence[IngressReply]
    pools: Sequence[PoolReply]

    @property
    def doubt_s(self) -> float | None:
        """How far back a pool must reach to answer for the recently lost ingresses, or None if there is none."""
        missing = (each for each in self.ingresses if each.reply not in RESPONSES)
        return max((min(each.unheard_s, DOUBT_S_MAX) for each in missing if each.lost_s < DOUBT_S_MAX), default=None)

    def has(self, reply: Reply) -> bool:
        """Return whether any peer has this reply."""
        return any(each.reply is reply for each in self.ingresses) or any(each.reply is reply for each in self.pools)


def _has_responsive(peers: Sequence[IngressReply] | Sequence[PoolReply], reply: Reply) -> bool:
    return any(each.reply is reply and not each.is_silent for each in peers)


def _every_ingress_answered(query: NonceQuery) -> bool:
    return all(each.reply is Reply.ANSWERED for each in query.ingresses) and bool(query.ingresses or not query.pools)


def _builder_answered_for_the_missing(query: NonceQuery) -> bool:
    doubt_s = query.doubt_s or 0.0
    return any(each.building_s is not None and each.building_s >= doubt_s for each in query.pools)


def _pools_answered_for_the_missing(query: NonceQuery) -> bool:
    doubt_s = query.doubt_s
    is_complete = doubt_s is None or all(each.reply in RESPONSES and each.up_s >= doubt_s for each in query.pools)
    return is_complete and query.has(Reply.ANSWERED)


RULES: Final[tuple[tuple[Callable[[NonceQuery], bool], NonceStep], ...]] = (
    (lambda query: _has_responsive(query.ingresses, Reply.PENDING), NonceStep.WAIT),
    (_every_ingress_answered, NonceStep.ANSWER),
    (lambda query: _has_responsive(query.pools, Reply.UNASKED), NonceStep.ASK_POOLS),
    (lambda query: _has_responsive(query.pools, Reply.PENDING), NonceStep.WAIT),
    (_builder_answered_for_the_missing, NonceStep.ANSWER),
    (_pools_answered_for_the_missing, NonceStep.ANSWER),
    (lambda query: query.has(Reply.PENDING), NonceStep.WAIT),  # it fell silent during this query, and may wake up
)


def decide_nonce(query: NonceQuery) -> NonceStep:
    """Return the step of the first rule that applies. Without one, the nonce is unknown."""
    return next((step for applies, step in RULES if applies(query)), NonceStep.REPORT_UNKNOWN)
