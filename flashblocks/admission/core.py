"""The decision on a transaction: admit it, hold it until a time, or reject it with a cause.

`Backlog` knows what waits, `Overload` whether there is room for more, and `Places` who is admitted without room. This
module adds the rules on nonces, because a transaction behind a rejected one could not be included.

Recovering the sender costs more than the rest of a rejection. `reject_undecoded` therefore applies the same rules to
the client, the nonce and the fees, which are known before decoding. What may be a replacement is decoded, and then
admitted only if it is one.
"""

import enum
import math
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from typing import Generic, TypeVar

import msgspec

from flashblocks.admission.backlog import NO_TIP, Backlog, Basis, Candidate
from flashblocks.admission.overload import Overload
from flashblocks.admission.places import Places
from flashblocks.admission.rejected_nonces import REJECTION_TTL_S, RecentKeys, RejectedNonces
from flashblocks.execution.primitives.transaction import peek_nonce_and_fees
from flashblocks.wire.keccak import keccak256

HOLD_S = 0.5
"""For a missing nonce to arrive. Concurrent requests arrive out of order, and a sender that resends a rejected nonce
has later ones in flight. If these were rejected at once, each would open the next gap."""
HELD_TRANSACTIONS_MAX = 1_024
AWAITED_PER_GAP_MAX = 64
AWAITED_S_MAX = 60.0
WASTED_DECODES_PER_S_MAX = 200
"""One cheap transaction that waits makes a whole crowd with its nonce look like replacements."""

T = TypeVar("T")


class Cause(enum.Enum):
    """Why a transaction is rejected. The value is the message for its sender."""

    BUSY = "the chain is busy: transactions are arriving faster than it can include them; try again"
    NONCE_GAP = "the chain is busy: an earlier nonce of this sender is missing; send it first, then try again"


class Admit(msgspec.Struct, frozen=True):
    """Forward the transaction. A bid has outbid the backlog, and goes first."""

    is_bid: bool = False


class Hold(msgspec.Struct, frozen=True):
    """Offer the transaction again when `release` yields its ticket, which it does by `until`."""

    until: float


class Reject(msgspec.Struct, frozen=True):
    """Reject the transaction."""

    cause: Cause


Decision = Admit | Hold | Reject


class Admission(Generic[T]):
    """One node's admission. `T` is the caller's ticket for a held transaction.

    Times are in seconds, fees are in wei per gas, and `client` is the IP address from which a transaction came. Report
    the end of every admitted transaction with `on_included` or `on_removed`, and the base fee with `on_base_fee`.
    """

    def __init__(self) -> None:
        self.backlog = Backlog()
        self.elsewhere = Backlog()
        """What waits at an ingress but came another way. It only serves to recognise replacements and resends."""
        self.overload = Overload(self.backlog)
        self._places = Places(self.backlog, self.overload)
        self._rejected = RejectedNonces()
        self._not_new = RecentKeys(REJECTION_TTL_S)  # (client, nonce) that a rejected sender may send next
        self._not_replacing = RecentKeys(REJECTION_TTL_S)  # (client, nonce, fees) that turned out to replace nothing
        self._wasted_decodes = deque([-math.inf] * WASTED_DECODES_PER_S_MAX, WASTED_DECODES_PER_S_MAX)  # when
        self._awaited = RecentKeys(AWAITED_S_MAX)  # missing nonces that admitted transactions wait for
        self._held = OrderedDict[tuple[bytes, int], tuple[float, T]]()  # by sender and nonce, with the end of the hold
        self._released = deque[T]()

    def claims_to_outbid(self, now: float, raw: bytes) -> bool:
        """Return whether an undecoded transaction would be a bid if its sender could pay, so that it is read first."""
        peeked = peek_nonce_and_fees(raw) if self.overload.is_active(now) else None
        return peeked is not None and self.overload.is_bid(now, self.backlog.tip(*peeked[1:]))

    def reject_undecoded(self, now: float, client: str, raw: bytes) -> Reject | None:
        """Return a rejection that needs no decoding, or None if the transaction must be decoded and offered."""
        if self.overload.has_room(now, NO_TIP):
            return None
        if (peeked := peek_nonce_and_fees(raw)) is not None:
            nonce, tip_cap, fee_cap = peeked
            may_be_new = not self._not_new.has(now, (client, nonce))
            if (
                self._find_basis(now, self.backlog.tip(tip_cap, fee_cap), len(raw), is_new_sender=may_be_new)
                is not None
                or self._awaited.has(now, nonce)
                or any(self._may_replace(now, client, raw, peeked, each) for each in (self.backlog, self.elsewhere))
            ):
                return None
            self._record_undecoded(now, client, nonce, raw)
        return Reject(Cause.BUSY)

    def offer(self, now: float, candidate: Candidate, account_nonce: Callable[[], int], ticket: T | None) -> Decision:
        """Decide on a decoded transaction. Call `release` afterwards.

        Args:
            account_nonce: Returns the sender's next nonce in the pending state. Called only if it is needed.
            ticket: What `release` yields if the transaction is held; None on its second attempt, which is final.
        """
        if candidate.hash in self.backlog:
            return Admit()
        if ticket is not None:
            self.overload.on_arrival(now, self.backlog.tip(candidate.tip_cap, candidate.fee_cap))
        decision = self._decide(now, candidate, self._first_missing_nonce(candidate, account_nonce))
        key = candidate.sender, candidate.nonce
        may_hold = key not in self._held and len(self._held) < HELD_TRANSACTIONS_MAX
        if decision == Reject(Cause.NONCE_GAP) and ticket is not None and may_hold:
            self._held[key] = now + HOLD_S, ticket
            return Hold(now + HOLD_S)
        if key not in self._held and (successor := self._held.pop((candidate.sender, candidate.nonce + 1), None)):
            self._released.append(successor[1])
        return decision

    def release(self, now: float) -> Iterator[T]:
        """Yield the tickets of the held transactions whose predecessor has a decision, or whose hold has ended."""
        while self._released or (self._held and next(iter(self._held.values()))[0] <= now):
            yield self._released.popleft() if self._released else self._held.popitem(last=False)[1][1]

    def on_base_fee(self, now: float, base_fee: int) -> None:
        """Record the base fee of the open block."""
        self.backlog.set_base_fee(now, base_fee)

    def on_included(self, now: float, nonces: Sequence[tuple[bytes, int]]) -> None:
        """Record the sender and the nonce of each transaction in a flashblock."""
        self.elsewhere.complete(now, nonces)
        if included := self.backlog.complete(now, nonces):
            self.overload.on_included(now, included)

    def on_waiting_elsewhere(self, now: float, candidate: Candidate) -> None:
        """Record a transaction that an ingress has admitted."""
        if candidate.hash not in self.backlog:
            self.elsewhere.add(now, msgspec.structs.replace(candidate, can_pay=False), is_next=False)

    def on_removed(self, now: float, tx_hash: bytes) -> None:
        """Record that an admitted transaction was rejected after all, replaced or dropped."""
        self.backlog.remove(now, tx_hash)

    def on_rejected(self, now: float, client: str, sender: bytes, nonce: int) -> None:
        """Record that a limit rejected a valid transaction, so that those that would wait for it are rejected too."""
        self._rejected.add(now, sender, nonce)
        self._expect_retry(now, client, nonce)

    def on_rejected_undecoded(self, now: float, client: str, raw: bytes) -> None:
        """Like `on_rejected`, for a transaction that was not decoded."""
        if (peeked := peek_nonce_and_fees(raw)) is not None:
            self._record_undecoded(now, client, peeked[0], raw)

    def _decide(self, now: float, candidate: Candidate, missing: int) -> Admit | Reject:
        sender = candidate.sender
        nonce = candidate.nonce
        waiting = self.backlog.of_sender(sender)
        is_new_sender = not waiting
        is_replacement = nonce in waiting
        is_next = missing >= nonce and nonce - 1 not in waiting
        rank = self.backlog.rank(candidate, is_next=is_next)
        basis = self._find_basis(now, rank, candidate.size.data_bytes, is_new_sender=is_new_sender)
        if missing <= nonce and not self._replaces_or_fills_gap(candidate):  # a used nonce gets the pool's error
            if missing < nonce and self._would_be_stranded(now, candidate, missing):
                self._rejected.add(now, sender, missing)
                self._rejected.add(now, sender, nonce)
                return Reject(Cause.NONCE_GAP)
            if basis is None:
                self._wasted_decodes.append(now)
                self._not_replacing.add(now, (candidate.client, nonce, candidate.tip_cap, candidate.fee_cap))
                self.on_rejected(now, candidate.client, sender, nonce)
                return Reject(Cause.BUSY)
        for awaited in range(missing, nonce)[:AWAITED_PER_GAP_MAX]:
            self._awaited.add(now, awaited)
        counts_as_bid = basis is Basis.ROOM and self.overload.is_auction(now)  # the next bids may leave it waiting
        self.backlog.add(now, candidate, Basis.BID if counts_as_bid else basis or Basis.ROOM, is_next=is_next)
        if rank != NO_TIP and not is_replacement and basis is not Basis.BID:
            self._places.add(now, is_new_sender=is_new_sender)
        return Admit(is_bid=basis is Basis.BID)

    def _find_basis(self, now: float, rank: int, data_bytes: int, *, is_new_sender: bool) -> Basis | None:
        """Return why a transaction may join the backlog, or None if it may not."""
        if self.overload.is_bid(now, rank):
            return Basis.BID
        if self.overload.has_room(now, rank):
            return Basis.ROOM
        self.overload.on_no_room(now)
        return Basis.PLACE if self._places.has_place(now, rank, data_bytes, is_new_sender=is_new_sender) else None

    def _may_replace(self, now: float, client: str, raw: bytes, peeked: tuple[int, int, int], waiting: Backlog) -> bool:
        """Return whether an undecoded transaction may be a resend or a replacement of a waiting one.

        One that raises both fees is decoded if the client has that nonce waiting, or while few decodes are wasted. Any
        other is decoded only if the client has that nonce waiting, and until its fees turn out to be another sender's.
        """
        nonce = peeked[0]
        is_from_client = waiting.has_nonce_from(client, nonce)
        return waiting.has_nonce(nonce) and (
            ((is_from_client or self._wasted_decodes[0] <= now - 1.0) and waiting.has_lower_fees(*peeked))
            or (is_from_client and not self._not_replacing.has(now, (client, *peeked)))
            or keccak256(raw) in waiting
        )

    def _first_missing_nonce(self, candidate: Candidate, account_nonce: Callable[[], int]) -> int:
        """Return the first missing nonce before the transaction; at least its own nonce if none is missing."""
        if self.backlog.is_executable(candidate.sender, candidate.nonce - 1):
            return candidate.nonce
        waiting = self.backlog.of_sender(candidate.sender)
        missing = account_nonce()
        while missing < candidate.nonce and missing in waiting:
            missing += 1
        return missing

    def _replaces_or_fills_gap(self, candidate: Candidate) -> bool:
        newest = max(self.backlog.of_sender(candidate.sender), default=-1)
        return candidate.nonce <= newest or candidate.nonce in self.elsewhere.of_sender(candidate.sender)

    def _would_be_stranded(self, now: float, candidate: Candidate, missing: int) -> bool:
        return self.overload.is_active(now) or self._rejected.has(now, candidate.client, candidate.sender, missing)

    def _record_undecoded(self, now: float, client: str, nonce: int, raw: bytes) -> None:
        self._rejected.add_undecoded(now, client, nonce, raw)
        self._expect_retry(now, client, nonce)

    def _expect_retry(self, now: float, client: str, nonce: int) -> None:
        self._not_new.add(now, (client, nonce))
        self._not_new.add(now, (client, nonce + 1))
