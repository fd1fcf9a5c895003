"""Where every accepted transaction still has to go: to each target's pool, again after a restart, until it is included.

One queue per target, so that a slow or dead target holds up nobody; one batch per target on its way at a time, and a
pause between two, so that under load batches grow and without load nothing waits. A target's answer is one of three: it
has the transaction, it refuses it, or nobody knows – then it is sent again.

All that waits is bounded, in number and bytes. When it is full, whoever has most in it gives way to the others.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile

from flashblocks.execution.primitives.transaction import Transaction
from flashblocks.ingress.admission import most_it_takes, outbids
from flashblocks.ingress.audience import Audience
from flashblocks.ingress.burdens import Burdens
from flashblocks.ingress.decisions import Answer, Decision, Forgotten, LookUp, Reason, Send, Settled
from flashblocks.ingress.entry import Entry
from flashblocks.ingress.refusals import DROPPED, FULL, Refusal

TRANSACTIONS_MAX = 20_000
PER_SENDER_MAX = 1_024
SIZE_BYTES_MAX = 64 << 20
SIZE_BYTES_PER_SENDER_MAX = 2 << 20
BATCH_TRANSACTIONS_MAX = 256
BATCH_BYTES_MAX = 1 << 20  # large ones keep nobody's small ones waiting for long
RESEND_AFTER_S = 4.0
UNKNOWN_RETRY_S = 0.2
PACE_S = 0.01  # between two batches to one target: nothing when it is quiet, fewer and larger requests under load
LIFETIME_S = 600.0
GIVEN_UP_REMEMBERED_MAX = 4_096
FORGET_AFTER_BLOCKS = 320
"""What a flashblock showed is forgotten this much later even if no sealed block was seen; a minute of 200 ms each."""


class Outbox:
    """Transactions not yet sealed. `now` is a monotonic clock in seconds; every method answers decisions in order."""

    def __init__(
        self,
        targets: Iterable[str],
        *,
        transactions_max: int = TRANSACTIONS_MAX,
        per_sender_max: int = PER_SENDER_MAX,
        size_bytes_max: int = SIZE_BYTES_MAX,
        size_bytes_per_sender_max: int = SIZE_BYTES_PER_SENDER_MAX,
        resend_after_s: float = RESEND_AFTER_S,
        lifetime_s: float = LIFETIME_S,
        pace_s: float = PACE_S,
    ) -> None:
        self._transactions_max, self._per_sender_max = transactions_max, per_sender_max
        self._size_bytes_max, self._size_bytes_per_sender_max = size_bytes_max, size_bytes_per_sender_max
        self._size_bytes = 0
        self._burdens = Burdens(size_bytes_max // transactions_max)
        self._resend_after_s, self._lifetime_s, self._pace_s = resend_after_s, lifetime_s, pace_s
        self._entries: OrderedDict[bytes, Entry] = OrderedDict()  # in order of arrival
        self._by_sender: dict[bytes, dict[int, bytes]] = {}
        self._waiting: dict[str, OrderedDict[bytes, None]] = {target: OrderedDict() for target in targets}
        self._on_the_way: dict[str, tuple[bytes, ...]] = {}
        self._not_before: dict[str, float] = dict.fromkeys(self._waiting, float("-inf"))
        self._audience = Audience()
        self._included: dict[int, set[bytes]] = {}
        self._given_up: dict[bytes, Refusal] = {}
        self._gone: dict[bytes, str] = {}

    # Facts

    def room_for(self, transaction: Transaction) -> Refusal | None:
        """Why a checked transaction cannot be taken in now, in a pool's words, or None."""
        if transaction.hash in self._entries:
            return Refusal(-32000, "already known")
        if (refusal := self._given_up.get(transaction.hash)) is not None:
            return refusal
        queue = self._by_sender.get(transaction.sender, {})
        replaced = queue.get(transaction.nonce)
        size_bytes = self._burdens.of(transaction.sender).size_bytes + len(transaction.raw)
        if replaced is not None:
            old = self._entries[replaced]
            if old.included_in is not None or not outbids(transaction, old.transaction):
                return Refusal(-32000, "replacement transaction underpriced")
            size_bytes -= len(old.transaction.raw)
        elif len(queue) >= self._per_sender_max:
            return Refusal(
                -32000, f"account limit exceeded: {len(queue)} transactions of one sender wait, at most this many"
            )
        if size_bytes > self._size_bytes_per_sender_max:
            text = f"{size_bytes} bytes of one sender wait, limit {self._size_bytes_per_sender_max}"
            return Refusal(-32000, f"account limit exceeded: {text}")
        if replaced is None and self._is_full_for(transaction) and not self._burdens.give_way_to(transaction):
            return FULL
        return None

    def accept(self, now: float, transaction: Transaction, *, settled: bool = False) -> list[Decision]:
        """Take in what `room_for` found no refusal for; `settled`: its sender knows already that it is accepted."""
        return self.hold(now, transaction, settled=settled) + self._sends(now)

    def hold(self, now: float, transaction: Transaction, *, settled: bool = False) -> list[Decision]:
        """The same, but it is sent with the next `flush`."""
        decisions: list[Decision] = []
        queue = self._by_sender.setdefault(transaction.sender, {})
        replaced = queue.get(transaction.nonce)
        old = None if replaced is None else self._take_out(replaced)
        while self._is_full_for(transaction) and self._burdens.give_way_to(transaction):
            decisions += self._crowd_out()
        queue = self._by_sender.setdefault(transaction.sender, {})
        entry = self._entries[transaction.hash] = Entry(transaction, now, settled)
        entry.replaces = None if old is None else old.transaction
        self._gone.pop(transaction.hash, None)
        self._size_bytes += len(transaction.raw)
        queue[transaction.nonce] = transaction.hash
        self._burdens.add(transaction)
        for target in self._audience.first_of(self._waiting):
            self._want(target, transaction.hash)
        self._audience.note(now, transaction.hash)
        return decisions

    def answered(self, now: float, target: str, answers: dict[bytes, Answer]) -> list[Decision]:
        """The target answered the batch on its way; what it did not mention goes again."""
        sent = self._on_the_way.pop(target, ())
        decisions: list[Decision] = []
        for tx_hash in sent:
            entry = self._entries.get(tx_hash)
            if entry is None:
                continue
            if tx_hash not in answers:
                self._want(target, tx_hash)
                continue
            answer = answers[tx_hash]
            if answer is not None and answer.means_given_up:
                decisions += self.given_up(tx_hash, answer)
                continue
            entry.outcomes[target] = None if answer is None or answer.means_known else answer
            decisions += self._settle(tx_hash, entry)
        return decisions + self._sends(now)

    def given_up(self, tx_hash: bytes, refusal: Refusal) -> list[Decision]:
        """A pool executed it and can never include it. One's word is enough: the others would execute it in vain.

        Sent again, it gets the same answer.
        """
        entry = self._entries.get(tx_hash)
        if entry is None or entry.included_in is not None:
            return []
        self._given_up[tx_hash] = refusal
        if len(self._given_up) > GIVEN_UP_REMEMBERED_MAX:
            del self._given_up[next(iter(self._given_up))]
        return self._refuse(tx_hash, entry, refusal)

    def looked_up(self, tx_hash: bytes, number: int | None) -> list[Decision]:
        """The answer to `LookUp`: the block that holds it, or None where another transaction has used its nonce."""
        entry = self._entries.get(tx_hash)
        if entry is None or entry.included_in is not None:
            return []
        if number is not None:
            return self._forget(tx_hash, "included")
        return self._forget(tx_hash, "refused", f"another transaction has used its nonce, {entry.transaction.nonce}")

    def unanswered(self, now: float, target: str) -> list[Decision]:
        """No answer to the batch on its way – unknown, so all of it is sent again, a little later, in its place."""
        sent = self._on_the_way.pop(target, ())
        waiting = self._waiting[target]
        for tx_hash in reversed(sent):
            if self._want(target, tx_hash):
                waiting.move_to_end(tx_hash, last=False)
        self._not_before[target] = now + UNKNOWN_RETRY_S
        return self._sends(now)

    def target_up(self, now: float, target: str) -> list[Decision]:
        """A target has (re)started, its pool may be empty: everything not included goes to it again, at once."""
        self._audience.links(target)
        self._not_before[target] = float("-inf")
        return self._send_all(now, target)

    def target_down(self, now: float, target: str) -> list[Decision]:
        """A target is gone: what only it had goes to the others."""
        self._audience.leaves(target)
        return self._spread(now)

    def builds(self, now: float, target: str) -> list[Decision]:
        """A target makes the next block: what it was not sent yet goes to it."""
        return self._send_all(now, target) if self._audience.builds(now, target) else []

    def included(self, number: int, hashes: Iterable[bytes], waited_s: Sequence[float] = ()) -> list[Decision]:
        """The stream shows these transactions in block `number`: send them no more; older blocks' are forgotten.

        `waited_s` is what the method of that name says of them.
        """
        self._audience.passed(waited_s)
        for tx_hash in hashes:
            entry = self._entries.get(tx_hash)
            if entry is None:
                continue
            if entry.included_in is None:
                self._burdens.remove(entry.transaction)
            else:
                self._included[entry.included_in].discard(tx_hash)
            entry.included_in = number
            self._included.setdefault(number, set()).add(tx_hash)
            for waiting in filter(None, self._waiting.values()):
                waiting.pop(tx_hash, None)
        decisions: list[Decision] = []
        for old in [n for n in self._included if n <= number - FORGET_AFTER_BLOCKS]:
            for tx_hash in sorted(self._included.pop(old)):
                decisions += self._forget(tx_hash, "included")
        return decisions

    def sealed(self, now: float, number: int, hashes: Iterable[bytes]) -> list[Decision]:
        """Block `number` is sealed with these: done with them; what was shown and is not there goes out again."""
        decisions: list[Decision] = []
        shown = self._included.pop(number, set())
        for tx_hash in hashes:
            shown.discard(tx_hash)
            decisions += self._forget(tx_hash, "included")
        for tx_hash in sorted(shown):
            self._entries[tx_hash].included_in = None
            self._burdens.add(self._entries[tx_hash].transaction)
            self._want_everywhere(tx_hash)
        return decisions + self._sends(now)

    def rewound(self, now: float, number: int, *, forget: bool) -> list[Decision]:
        """A majority withdrew whatever came after this block: what was shown there goes out again.

        `forget` everything instead on a chain whose owner wants it as it was.
        """
        if forget:
            self._given_up.clear()
            return [each for tx_hash in list(self._entries) for each in self._forget(tx_hash, "dropped")]
        decisions: list[Decision] = []
        for withdrawn in [each for each in self._included if each > number]:
            decisions += self.sealed(now, withdrawn, ())
        return decisions

    def waited_enough(self, tx_hash: bytes) -> list[Decision]:
        """Not every target answered in time: the answers there are must do. Without any, the transaction is kept.

        It was checked here, and it goes out again until it is included or expires: that is what "accepted" means.
        """
        entry = self._entries.get(tx_hash)
        if entry is None or entry.settled:
            return []
        refusals = [outcome for outcome in entry.outcomes.values() if outcome is not None]
        return self._accepted(tx_hash, entry) if not refusals else self._refuse(tx_hash, entry, refusals[0])

    def drop(self, hashes: Iterable[bytes]) -> list[Decision]:
        """The operator wants these gone: they are sent no more. What a flashblock shows was promised, and stays."""
        decisions: list[Decision] = []
        for tx_hash in hashes:
            entry = self._entries.get(tx_hash)
            if entry is None or entry.included_in is not None:
                continue
            if not entry.settled:
                decisions.append(Settled(tx_hash, DROPPED))
            decisions += self._forget(tx_hash, "dropped", DROPPED.message)
        return decisions

    def tick(self, now: float) -> list[Decision]:
        """Time passed: expire, send again what no block took, retry targets that did not answer."""
        decisions: list[Decision] = []
        old = now - min(self._resend_after_s, self._lifetime_s)
        for tx_hash, entry in list(takewhile(lambda each: each[1].arrived <= old, self._entries.items())):
            if entry.arrived <= now - self._lifetime_s:
                decisions += self._forget(tx_hash, "expired", f"no block took it within {self._lifetime_s:.0f} s")
            elif entry.included_in is None and entry.sent_at <= now - self._resend_after_s - self._audience.patience_s:
                entry.sent_at = now
                self._want_everywhere(tx_hash)
        return decisions + self._spread(now)

    def flush(self, now: float) -> list[Decision]:
        """Send what was held back for its pace; to be called when `next_flush` says."""
        return self._sends(now)

    # What others read

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, tx_hash: bytes) -> Transaction | None:
        """The transaction, while it is on its way."""
        entry = self._entries.get(tx_hash)
        return None if entry is None else entry.transaction

    def gone(self) -> dict[bytes, str]:
        """What was accepted and will not be included, and why, the newest last; what was sent again is not among it."""
        return self._gone

    def queue(self, sender: bytes) -> list[bytes]:
        """The hashes of one sender's transactions by nonce."""
        queue = self._by_sender.get(sender, {})
        return [queue[nonce] for nonce in sorted(queue)]

    def held(self) -> Iterator[tuple[float, Transaction]]:
        """Everything on its way, with the time of its arrival, in that order."""
        return ((entry.arrived, entry.transaction) for entry in self._entries.values())

    def waited_s(self, now: float, hashes: Iterable[bytes]) -> list[float]:
        """How long ago those of them came that no flashblock has shown before."""
        found = (self._entries[tx_hash] for tx_hash in hashes if tx_hash in self._entries)
        return [now - entry.arrived for entry in found if entry.included_in is None]

    @property
    def waiting_for_a_block(self) -> int:
        """How many no flashblock has shown."""
        return len(self._entries) - sum(map(len, self._included.values()))

    def queued_cost(self, sender: bytes, nonce: int) -> int:
        """Wei the sender's waiting transactions may take, those in a flashblock and the one with `nonce` left out."""
        same_nonce = self._by_sender.get(sender, {}).get(nonce)
        replaced = None if same_nonce is None else self._entries[same_nonce]
        left_out = 0 if replaced is None or replaced.included_in is not None else most_it_takes(replaced.transaction)
        return self._burdens.of(sender).cost_wei - left_out

    def next_nonce(self, sender: bytes, from_nonce: int) -> int:
        """The first nonce at or after `from_nonce` that no transaction on its way has."""
        queue = self._by_sender.get(sender, {})
        while from_nonce in queue:
            from_nonce += 1
        return from_nonce

    def highest_nonce(self, sender: bytes) -> int | None:
        """Of this sender's transactions that are not sealed; None where there are none."""
        return max(self._by_sender.get(sender, ()), default=None)

    def next_flush(self) -> float | None:
        """When something that waits only for its pace may go; None when nothing does."""
        ready = [
            self._not_before[target]
            for target, waiting in self._waiting.items()
            if waiting and target not in self._on_the_way
        ]
        return min(ready, default=None)

    def waiting(self, target: str) -> int:
        """How many transactions wait for a target (a gauge)."""
        return len(self._waiting[target]) + len(self._on_the_way.get(target, ()))

    def check(self) -> None:
        """Invariants; an AssertionError is our bug."""
        assert len(self._entries) <= self._transactions_max
        assert self._size_bytes == sum(len(entry.transaction.raw) for entry in self._entries.values())
        assert sum(len(queue) for queue in self._by_sender.values()) == len(self._entries)
        for sender, queue in self._by_sender.items():
            assert queue
            for nonce, tx_hash in queue.items():
                transaction = self._entries[tx_hash].transaction
                assert (transaction.sender, transaction.nonce) == (sender, nonce)
            unshown = [self._entries[tx_hash] for tx_hash in queue.values()]
            cost = sum(most_it_takes(entry.transaction) for entry in unshown if entry.included_in is None)
            assert self._burdens.of(sender).cost_wei == cost
            size_bytes = sum(len(entry.transaction.raw) for entry in unshown if entry.included_in is None)
            assert self._burdens.of(sender).size_bytes == size_bytes
        assert self._burdens.senders() <= self._by_sender.keys()
        for waiting in self._waiting.values():
            assert all(self._entries[tx_hash].included_in is None for tx_hash in waiting)
        for number, hashes in self._included.items():
            assert all(self._entries[tx_hash].included_in == number for tx_hash in hashes)
        for target in self._on_the_way:
            assert not set(self._on_the_way[target]) & self._waiting[target].keys()

    # Smaller rules

    def _want(self, target: str, tx_hash: bytes) -> bool:
        """Queue a transaction for a target, unless it is on its way there, shown in a flashblock, or done with."""
        entry = self._entries.get(tx_hash)
        if entry is None or entry.included_in is not None or tx_hash in self._on_the_way.get(target, ()):
            return False
        self._waiting[target][tx_hash] = None
        return True

    def _send_all(self, now: float, target: str) -> list[Decision]:
        self._waiting[target] = OrderedDict()
        for tx_hash in self._entries:
            self._want(target, tx_hash)
        return self._sends(now)

    def _spread(self, now: float) -> list[Decision]:
        for tx_hash in self._audience.overdue(now):
            self._want_elsewhere(tx_hash)
        return self._sends(now)

    def _want_elsewhere(self, tx_hash: bytes) -> None:
        entry = self._entries.get(tx_hash)
        for target in () if entry is None or entry.included_in else self._waiting.keys() - entry.outcomes.keys():
            self._want(target, tx_hash)

    def _want_everywhere(self, tx_hash: bytes) -> None:
        for target in self._waiting:
            self._want(target, tx_hash)

    def _sends(self, now: float) -> list[Decision]:
        decisions: list[Decision] = []
        for target, waiting in self._waiting.items():
            if not waiting or target in self._on_the_way or now < self._not_before[target]:
                continue
            batch = self._batch(waiting)
            for tx_hash in batch:
                del waiting[tx_hash]
            self._on_the_way[target] = batch
            self._not_before[target] = now + self._pace_s
            decisions.append(Send(target, batch))
        return decisions

    def _is_full_for(self, transaction: Transaction) -> bool:
        size_bytes = self._size_bytes + len(transaction.raw)
        return len(self._entries) >= self._transactions_max or size_bytes > self._size_bytes_max

    def _crowd_out(self) -> list[Decision]:
        """The last one of whoever has most here is sent no more; the pools may have it all the same."""
        sender = self._burdens.heaviest()
        assert sender is not None
        waiting = (each for each in reversed(self.queue(sender)) if self._entries[each].included_in is None)
        tx_hash = next(waiting)
        full: list[Decision] = [] if self._entries[tx_hash].settled else [Settled(tx_hash, FULL)]
        return full + self._forget(tx_hash, "crowded out", "others needed the room: its sender has most that waits")

    def _batch(self, waiting: Iterable[bytes]) -> tuple[bytes, ...]:
        """As many as go at once, at least one."""
        batch: list[bytes] = []
        size_bytes = 0
        for tx_hash in islice(waiting, BATCH_TRANSACTIONS_MAX):
            size_bytes += len(self._entries[tx_hash].transaction.raw)
            if batch and size_bytes > BATCH_BYTES_MAX:
                break
            batch.append(tx_hash)
        return tuple(batch)

    def _settle(self, tx_hash: bytes, entry: Entry) -> list[Decision]:
        refusals = [outcome for outcome in entry.outcomes.values() if outcome is not None]
        if len(refusals) < len(self._waiting):
            if len(refusals) == len(entry.outcomes):
                self._want_elsewhere(tx_hash)  # others may know better
            return self._accepted(tx_hash, entry) if len(refusals) < len(entry.outcomes) else []
        if not entry.settled:
            return self._refuse(tx_hash, entry, refusals[0])
        # Its sender was told that it is accepted: only what can never be otherwise ends that.
        if any(refusal.means_used_nonce for refusal in refusals):
            return [LookUp(tx_hash)]
        if any(refusal.passes for refusal in refusals):
            return []
        return self._refuse(tx_hash, entry, refusals[0])

    def _accepted(self, tx_hash: bytes, entry: Entry) -> list[Decision]:
        """A pool has it, or may have it: it is settled, and what it replaced is done with."""
        if entry.settled:
            return []
        entry.settled = True
        old, entry.replaces = entry.replaces, None
        decisions: list[Decision] = [Settled(tx_hash, None)]
        if old is not None:
            why = f"replaced by 0x{tx_hash.hex()}"
            self._remember_gone(old.hash, why)
            decisions.append(Forgotten(old.hash, "replaced", why))
        return decisions

    def _refuse(self, tx_hash: bytes, entry: Entry, refusal: Refusal) -> list[Decision]:
        """It will not be included. Where nobody was told otherwise yet, what it was to replace goes on."""
        if entry.settled:
            return self._forget(tx_hash, "refused", refusal.message)
        old, entry.replaces = entry.replaces, None
        decisions = [Settled(tx_hash, refusal), *self._forget(tx_hash, "refused")]
        if old is not None:
            decisions += self.accept(entry.arrived, old, settled=True)
        return decisions

    def _forget(self, tx_hash: bytes, reason: Reason, why: str = "") -> list[Decision]:
        if self._take_out(tx_hash) is None:
            return []
        if why:
            self._remember_gone(tx_hash, why)
        return [Forgotten(tx_hash, reason, why)]

    def remember(self, gone: Mapping[bytes, str]) -> None:
        """What an ingress before this one had given up, with the reasons, the newest last."""
        for tx_hash, why in gone.items():
            self._remember_gone(tx_hash, why)

    def _remember_gone(self, tx_hash: bytes, why: str) -> None:
        self._gone[tx_hash] = why
        if len(self._gone) > GIVEN_UP_REMEMBERED_MAX:
            del self._gone[next(iter(self._gone))]

    def _take_out(self, tx_hash: bytes) -> Entry | None:
        entry = self._entries.pop(tx_hash, None)
        if entry is None:
            return None
        self._size_bytes -= len(entry.transaction.raw)
        sender, nonce = entry.transaction.sender, entry.transaction.nonce
        del self._by_sender[sender][nonce]
        if not self._by_sender[sender]:
            del self._by_sender[sender]
        for waiting in filter(None, self._waiting.values()):
            waiting.pop(tx_hash, None)
        if entry.included_in is None:
            self._burdens.remove(entry.transaction)
        elif entry.included_in in self._included:
            self._included[entry.included_in].discard(tx_hash)
        return entry
