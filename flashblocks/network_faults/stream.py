"""Faults in the flashblock stream of one subscriber."""

from typing import Final, NamedTuple

from flashblocks.network_faults.selection import Draws, Selection

GAPS: Final = "gaps"
DUPLICATES: Final = "duplicates"
MISSING_TAIL: Final = "missing-tail"
RESET: Final = "reset"
SILENCE: Final = "silence"
STREAM_FAULTS: Final = (GAPS, DUPLICATES, MISSING_TAIL, RESET, SILENCE)

SILENCE_S: Final = 10.0
TAIL_FLASHBLOCKS: Final = 2


class Delivery(NamedTuple):
    """How often to send a flashblock, and the fault that is the reason, if any. `RESET` also aborts the connection."""

    copies: int = 1
    fault: str = ""


class StreamFaults:
    """Decides the fate of each live flashblock. The first is always delivered, so that a fault shows against it."""

    def __init__(self, selection: Selection) -> None:
        self._draws = Draws(selection)
        self._last: tuple[int, int] | None = None
        self._last_index_max = 0
        self._withheld_from: int | None = None
        self._has_skipped = False

    def on_flashblock(self, number: int, index: int, now: float) -> Delivery:
        """Return what to do with the next flashblock, at monotonic time `now` in seconds."""
        last, self._last = self._last, (number, index)
        if last is None:
            return Delivery()
        if number != last[0]:
            # A block's length is known only at its end, so the tail is that of the longest block so far.
            self._last_index_max = max(self._last_index_max, last[1])
            tail_from = max(1, self._last_index_max + 1 - TAIL_FLASHBLOCKS)
            self._withheld_from = tail_from if self._draws.occurs(MISSING_TAIL) else None
            if self._draws.occurs(RESET):
                return Delivery(0, RESET)
        if self._draws.lasting_since(SILENCE, now, SILENCE_S) is not None:
            return Delivery(0, SILENCE)
        if self._withheld_from is not None and index >= self._withheld_from:
            return Delivery(0, MISSING_TAIL)
        self._has_skipped = self._draws.occurs(GAPS) and not self._has_skipped  # or rate=1 would be silence
        if self._has_skipped:
            return Delivery(0, GAPS)
        return Delivery(2, DUPLICATES) if self._draws.occurs(DUPLICATES) else Delivery()
