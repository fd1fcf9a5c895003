"""What a reader of the stream knows about the committed chain. See docs/design/rewinds.md."""

from collections.abc import Callable

import msgspec

from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.frames import RewindFrame, SealedFrame, merge_rewind
from flashblocks.wire.restart_detector import RestartDetector

HEAD_SILENCE_S = 5.0
"""How long no newer head must be announced before other evidence of the chain's progress counts."""
REMEMBERED_HEADS_MAX = 256


class Lineage(msgspec.Struct, frozen=True):
    """The rewinds and the committed head. Its inputs may be late or repeated. Epoch 0 means a stream without epochs.

    Attributes:
        rewind_epoch: The epoch of the newest rewind, or 0.
        era: The era that the newest rewind began.
        head: The highest (epoch, number) that was announced. That pair only grows along the Raft log.
    """

    rewind_epoch: int = 0
    era: int = 0
    rewinds: tuple[RewindFrame, ...] = ()
    head: SealedFrame | None = None

    def is_new(self, frame: RewindFrame | SealedFrame) -> bool:
        """Return whether a rewind or a head is newer than those that are known."""
        if isinstance(frame, RewindFrame):
            return frame.epoch > self.rewind_epoch
        is_higher = self.head is None or (frame.epoch, frame.number) > (self.head.epoch, self.head.number)
        return is_higher and not self.predates_rewind(frame.epoch)

    def after(self, frame: RewindFrame | SealedFrame) -> Lineage:
        """Return the lineage that includes a rewind or a head. A rewind makes its target the head."""
        if not self.is_new(frame):
            return self
        if isinstance(frame, SealedFrame):
            return Lineage(self.rewind_epoch, self.era, self.rewinds, frame)
        rewound = Lineage(frame.epoch, frame.era, merge_rewind(self.rewinds, frame), self.without_override().head)
        return rewound.after(SealedFrame(frame.number, frame.block_hash, frame.epoch))

    def without_override(self) -> Lineage:
        """Return the lineage without an override's head, which may have the epoch of the quorum that outvotes it."""
        return msgspec.structs.replace(self, head=None) if self.head and self.head.override_base else self

    def is_discarded(self, epoch: int, number: int) -> bool:
        """Return whether a rewind has discarded the block that had this number in `epoch`."""
        return epoch < self.rewind_epoch and any(epoch < each.epoch and number > each.number for each in self.rewinds)

    def predates_rewind(self, epoch: int) -> bool:
        """Return whether a report from `epoch` is older than the newest rewind, which may have kept its block."""
        return 0 < epoch < self.rewind_epoch

    def ends_with_rewind_to(self, era: int) -> bool:
        """Return whether a newer rewind into `era` ends this era. One that is only committed again does not.

        After the Raft log was wiped, the eras count from the start again, so that an equal one is a coincidence.
        """
        return era != self.era or (self.rewind_epoch > 0 and not self.rewinds)

    def restarted_in(self, epoch: int) -> Lineage:
        """Return the lineage after the Raft log was wiped and has reached `epoch` again, so that its rewinds apply."""
        return Lineage(min(self.rewind_epoch, epoch), self.era)


class LineageTracker:
    """The lineage of a component that keeps data on disk and also reads from execution clients.

    A head does not show that the data has followed the rewind of its epoch. A proxy announces an outvoted override's
    rewind only when it sees a contradiction, and any proxy may relay the quorum's heads before that.

    Args:
        stored: The lineage that the stored data reflects, or None if that is unknown. Such data is taken to reflect
            the rewinds up to the first head's epoch, unless an override's head is announced.
    """

    def __init__(self, stored: Lineage | None) -> None:
        self.lineage = stored or Lineage()
        self.knows_last_rewind = stored is not None
        self._assumed_epoch = 0  # the data is taken to reflect the rewinds up to this epoch
        self._heads = BoundedDict[int, SealedFrame](REMEMBERED_HEADS_MAX)
        if (head := self.lineage.head) is not None:
            self._heads[head.number] = head
        self._restart_detector = RestartDetector(HEAD_SILENCE_S)
        self._head_at: float | None = None
        self._client_heads: dict[str, int] = {}  # since `_head_at`
        self._highest_head = max((each.highest_head for each in self.lineage.rewinds), default=0)

    def on_rewind(self, now: float, rewind: RewindFrame) -> bool:
        """Record a rewind, and return whether the component's data may predate it."""
        self._highest_head = max(self._highest_head, rewind.highest_head)
        if not self._advance(now, rewind):
            return False
        for head in [each for each in self._heads.values() if _may_predate(each, rewind)]:
            self._highest_head = max(self._highest_head, head.number)
            if head.number > rewind.number:
                del self._heads[head.number]
        self._heads[rewind.number] = SealedFrame(rewind.number, rewind.block_hash, rewind.epoch)
        return self.knows_last_rewind and rewind.epoch > self._assumed_epoch

    def on_head(self, now: float, head: SealedFrame) -> bool:
        """Record a committed head, and return whether it is new."""
        if head.override_base or not self.knows_last_rewind:
            self._assumed_epoch = 0 if head.override_base else head.epoch
        self.knows_last_rewind = True
        known = self.lineage.head
        is_older = head.epoch < (self.lineage.rewind_epoch if known is None else known.epoch)
        if is_older and self._restart_detector.observe(head.epoch, (head.number, 0), now):
            self.lineage = self.lineage.restarted_in(head.epoch)
            self._assumed_epoch = 0
            self._highest_head = 0
            self._heads.clear()
        is_new = self._advance(now, head)
        is_contested = head.override_base is not None and head.number in self._heads
        if is_new or not (is_older or is_contested):
            self._heads[head.number] = head
        return is_new

    def is_committed(self, number: int, block_hash: bytes) -> bool:
        """Return whether this block was recently announced as a head, and no rewind has discarded it."""
        return number in self._heads and self._heads[number].block_hash == block_hash

    def rollback_target(
        self, rewind: RewindFrame, local_hash: Callable[[int], bytes | None]
    ) -> RewindFrame | SealedFrame | None:
        """Return the block to which a new rewind takes a local chain, or None if that may be the quorum's chain.

        After heads of the rewind's epoch, the chain may have followed those instead. It then goes back only if it has
        a discarded head or lacks a later one, and only to the highest of the later heads that it has.
        """
        heads = [self._heads[number] for number in sorted(self._heads) if number >= rewind.number]
        target: RewindFrame | SealedFrame = rewind
        has_left = all(_may_predate(each, rewind) for each in heads)
        for head in heads:
            local = local_hash(head.number)
            if _may_predate(head, rewind):
                has_left |= local == head.block_hash and head.number > rewind.number
            elif local == head.block_hash:
                target, has_left = head, False
            else:
                has_left |= local is not None
        return target if has_left else None

    def _advance(self, now: float, frame: RewindFrame | SealedFrame) -> bool:
        before, self.lineage = self.lineage, self.lineage.after(frame)
        if self.lineage is not before:
            self._head_at = now
            self._client_heads.clear()
            self._restart_detector.clear()
        return self.lineage is not before

    def has_passed(self, now: float, number: int) -> bool:
        """Return whether the stream has recently announced a head above this height."""
        head = self.lineage.head
        is_recent = self._head_at is not None and now - self._head_at <= HEAD_SILENCE_S
        return head is not None and is_recent and number < head.number

    def trusts_client(self, now: float, client: str, number: int) -> bool:
        """Record the height of a client's head, and return whether to follow that head although it was not announced.

        After a rewind, a client serves the discarded blocks until it has followed, which can take minutes. It may even
        import more of them. So it is trusted only while the stream is silent and its chain grows beyond those.
        """
        if not self.lineage.rewind_epoch:
            return True
        if self._head_at is None:
            self._head_at = now
        highest_discarded = self._highest_head + 1  # a client may have sealed that block without a commit
        has_grown = number > max(self._client_heads.get(client, number), highest_discarded)
        self._client_heads[client] = number
        return has_grown and now - self._head_at > HEAD_SILENCE_S


def _may_predate(head: SealedFrame, rewind: RewindFrame) -> bool:
    return head.epoch < rewind.epoch or head.override_base is not None
