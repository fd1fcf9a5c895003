"""One ingress's admission: gathers the facts about a transaction, applies the rules, and records the decision.

`Backlog` knows what waits, `Overload` whether there is room for more, and `Places` who is admitted without room. This
module adds the nonces, because a transaction behind a rejected one could not be included.
"""

import math
from collections import deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from flashblocks.admission.backlog import NO_TIP, Backlog, Candidate
from flashblocks.admission.overload import Overload
from flashblocks.admission.places import Places
from flashblocks.admission.rules import Context, Decision, decide
from flashblocks.wire.bounded_dict import BoundedDict

HOLD_S = 0.5
"""For a missing nonce to arrive, because concurrent requests arrive out of order."""
HELD_TRANSACTIONS_MAX = 1_024
REJECTION_TTL_S = 10.0
REJECTIONS_REMEMBERED_MAX = 10_000


class _Held[T](NamedTuple):
    until: float
    ticket: T


class Admission[T]:
    """The state behind the rules. `T` is the caller's ticket for a held transaction.

    Times are in seconds, and fees in wei per gas. Report the end of every admitted transaction with `on_included` or
    `backlog.remove`, and the base fee with `overload.set_base_fee`.
    """

    def __init__(self) -> None:
        self.backlog = Backlog()
        self.overload = Overload(self.backlog)
        self._places = Places(self.backlog, self.overload)
        self._rejected_at = BoundedDict[tuple[bytes | str, int], float](REJECTIONS_REMEMBERED_MAX)
        self._held: dict[bytes, dict[int, _Held[T]]] = {}  # by sender and nonce
        self._held_count = 0
        self._released = deque[tuple[T, int]]()

    def offer(self, now: float, candidate: Candidate, first_gap: int, ticket: T | None) -> Decision:
        """Decide on a transaction. Call `release` afterwards, and `on_pool_nonce` for as long as its sender `is_held`.

        Args:
            first_gap: The sender's first nonce that neither a flashblock nor this ingress is known to have.
            ticket: What `release` yields if the transaction is held; None on its second attempt, which is final.
        """
        if ticket is not None:
            self.overload.on_arrival(now, self.backlog.tip_of(candidate))
        context = self._context(now, candidate, first_gap, was_held=ticket is None)
        decision = decide(context)
        if decision is Decision.HOLD and not self._hold(now, candidate, ticket):
            decision = Decision.BUSY  # another ingress may have filled the gap
        if decision is Decision.ADMIT:
            self._admit(now, candidate, first_gap)
        elif decision is not Decision.HOLD:
            for nonce in min(first_gap, candidate.nonce), candidate.nonce:
                self.on_rejected(now, candidate.sender, nonce)
        if not context.has_room:
            self.overload.on_no_room(now)
        return decision

    def reject_if_busy(self, now: float, candidate: Candidate) -> bool:
        """Reject a transaction and return True if the chain is too busy for it, whatever its account's nonce is."""
        if decide(self._context(now, candidate, 0, was_held=False)) is not Decision.BUSY:
            return False
        self.overload.on_no_room(now)
        self.on_rejected(now, candidate.sender, candidate.nonce)
        return True

    def goes_first(self, now: float, candidate: Candidate) -> bool:
        """Return whether an admitted transaction outbids an overload, and should be forwarded before the backlog."""
        return self.overload.is_outbid_by(now, self.backlog[candidate.hash].rank)

    def is_held(self, sender: bytes) -> bool:
        """Return whether a transaction of this sender is held."""
        return sender in self._held

    def release(self) -> Iterator[tuple[T, int]]:
        """Yield the ticket of each transaction whose hold has ended, and a nonce below which none is missing."""
        while self._released:
            yield self._released.popleft()

    def on_pool_nonce(self, asked_at: float, sender: bytes, pool_nonce: int | None) -> None:
        """Record the sender's first free nonce in the pools, which also have what other ingresses have accepted.

        Only this ends a hold with a rejection. None means that no pool has responded, so that no gap is proven.
        """
        if pool_nonce is not None:
            self.backlog.close_gaps(asked_at, sender, pool_nonce)
        for nonce, held in sorted(self._held.get(sender, {}).items()):
            first_gap = nonce if pool_nonce is None else pool_nonce
            if nonce <= first_gap or held.until <= asked_at:
                self._release(sender, nonce, first_gap)

    def on_included(self, now: float, nonces: Sequence[tuple[bytes, int]]) -> None:
        """Record the sender and the nonce of each transaction in a flashblock."""
        if included := self.backlog.complete(now, nonces):
            self.overload.on_included(now, included)

    def on_rejected(self, now: float, origin: bytes | str, nonce: int) -> None:
        """Record that a limit has rejected a nonce of a sender, or, before decoding, of a client's IP address."""
        self._rejected_at.pop((origin, nonce), None)
        self._rejected_at[origin, nonce] = now

    def _context(self, now: float, candidate: Candidate, first_gap: int, *, was_held: bool) -> Context:
        waiting = self.backlog.nonces(candidate.sender)
        is_behind_gap = first_gap < candidate.nonce
        # The rank that it will have once the gap is filled, as far as that is known.
        rank = self.backlog.rank(candidate, is_next=is_behind_gap or candidate.nonce - 1 not in waiting)
        has_room = self.overload.has_room(now, rank)
        return Context(
            replaces_or_fills_gap=candidate.nonce <= max(waiting, default=-1),
            has_room=has_room,
            has_place=not has_room and self._places.has_place(now, rank, is_new_sender=not waiting),
            is_stranded=is_behind_gap
            and (self.overload.is_active(now) or self._was_rejected(now, candidate, first_gap)),
            was_held=was_held,
        )

    def _was_rejected(self, now: float, candidate: Candidate, nonce: int) -> bool:
        origins = candidate.sender, candidate.client
        return any(now < self._rejected_at.get((origin, nonce), -math.inf) + REJECTION_TTL_S for origin in origins)

    def _admit(self, now: float, candidate: Candidate, first_gap: int) -> None:
        waiting = self.backlog.nonces(candidate.sender)
        is_next = first_gap >= candidate.nonce and candidate.nonce - 1 not in waiting
        rank = self.backlog.rank(candidate, is_next=is_next)
        if rank != NO_TIP and candidate.nonce not in waiting and not self.overload.is_outbid_by(now, rank):
            self._places.add(now, is_new_sender=not waiting)
        self.backlog.add(now, candidate, is_next=is_next)
        if first_gap >= candidate.nonce and candidate.nonce + 1 in self._held.get(candidate.sender, ()):
            self._release(candidate.sender, candidate.nonce + 1, candidate.nonce + 1)

    def _hold(self, now: float, candidate: Candidate, ticket: T | None) -> bool:
        """Hold a transaction and return True, unless too many are held, or another one with its nonce."""
        is_taken = candidate.nonce in self._held.get(candidate.sender, ())
        if ticket is None or is_taken or self._held_count >= HELD_TRANSACTIONS_MAX:
            return False
        self._held.setdefault(candidate.sender, {})[candidate.nonce] = _Held(now + HOLD_S, ticket)
        self._held_count += 1
        return True

    def _release(self, sender: bytes, nonce: int, first_gap: int) -> None:
        self._released.append((self._held[sender].pop(nonce).ticket, first_gap))
        self._held_count -= 1
        if not self._held[sender]:
            del self._held[sender]
