"""Whether a run has enough evidence for a pass. A run without violations is inconclusive while it has a doubt."""

from collections.abc import Sequence
from typing import Final, Literal

from flashblocks.chaos.checking.preconfirmations import Tally
from flashblocks.chaos.history import (
    DrillAborted,
    EvidenceMissing,
    FlashblockSeen,
    HistoryEvent,
    InstancesDown,
    PendingRead,
    RecordingEnded,
    RewindAnnounced,
    instance_of,
)

Verdict = Literal["pass", "fail", "inconclusive"]
PASS: Final = "pass"
FAIL: Final = "fail"
INCONCLUSIVE: Final = "inconclusive"
EXIT_STATUSES: Final[dict[str, int]] = {PASS: 0, FAIL: 1, INCONCLUSIVE: 2}


def verdict_of(violations: object, doubts: Sequence[str]) -> Verdict:
    """Return the verdict for any collection of violations. A violation stands, whatever else is in doubt."""
    return FAIL if violations else INCONCLUSIVE if doubts else PASS


def unobserved_guarantees(history: Sequence[HistoryEvent]) -> dict[int, str]:
    """Return the guarantees whose rules had nothing to check, as in an audit of another chain, with the reasons."""
    reasons = {}
    if not any(isinstance(event, FlashblockSeen) and event.epoch for event in history):
        reasons[4] = "no flashblock had a leader epoch"
    if not any(isinstance(event, PendingRead) for event in history):
        reasons[6] = "the pending block was not read"
    return reasons


class Evidence:
    """Follows a history, to tell where the run ends and whether every subscriber was still being served then."""

    def __init__(self) -> None:
        self.last_block: int | None = None
        """The newest block that was streamed before the run ended. None until then."""
        self.silent: set[str] = set()
        """The subscribers that have received nothing new since the run ended."""
        self._newest: dict[str, tuple[int, int]] = {}  # by subscriber
        self._down: set[str] = set()
        self._reasons: list[str] = []
        self._reason_for_unread = "no node served their sealed blocks"

    def record(self, event: HistoryEvent) -> None:
        """Take the next event of the history."""
        if isinstance(event, FlashblockSeen) and event.edge:
            if (event.number, event.index) > self._newest.get(event.source, (-1, -1)):
                self._newest[event.source] = event.number, event.index
                self.silent.discard(event.source)
        elif isinstance(event, RewindAnnounced) and event.source in self._newest:
            self._newest[event.source] = min(self._newest[event.source], (event.number + 1, -1))
        elif isinstance(event, RecordingEnded):
            self.last_block = max((number for number, _ in self._newest.values()), default=-1)
            self.silent = set(self._newest)
        elif isinstance(event, InstancesDown):
            self._down = set(event.hosts)
        elif isinstance(event, EvidenceMissing):
            self._reasons.append(event.reason)
        elif isinstance(event, DrillAborted):
            self._reason_for_unread = "the run ended before their sealed blocks were read"

    def forget_above(self, number: int) -> None:
        """Expect the blocks after `number` to be streamed again."""
        self._newest = {source: min(newest, (number + 1, -1)) for source, newest in self._newest.items()}

    def doubts(self, tally: Tally, *, needs_transactions: bool) -> list[str]:
        """Return every reason for which the run cannot pass. A check of the stream alone needs no transactions."""
        observed = {source for source in self._newest if instance_of(source) not in self._down}
        texts = self._reasons + [
            f"{source} had nothing new after flashblock {'/'.join(map(str, self._newest[source]))}: "
            "the chain has halted, or the subscription is dead"
            for source in sorted(self.silent & (observed or self.silent))
        ]
        if tally.unchecked_flashblocks:
            texts.append(
                f"{tally.unchecked_flashblocks} flashblocks with {tally.unchecked} preconfirmations were not checked, "
                f"because {self._reason_for_unread}"
            )
        if not self._newest:
            texts.append("nothing was checked, because no flashblock was received")
        elif needs_transactions and not tally.seen and not tally.unchecked_flashblocks:
            texts.append("no transaction was preconfirmed, so nothing was tested")
        return texts
