"""Keep the fallback EL away from a transaction that has crashed its group's builder.

The fallback EL takes over at once, with the same transactions and the same EVM. Its crash would cost the leadership, so
it leaves such a transaction to the builders, which include it or drop it.
"""

from collections.abc import Callable
from pathlib import Path

from flashblocks.actors.component.crash_report import read_crash_report
from flashblocks.actors.component.transaction_crashes import read_crashing_transactions

BUILDER_DIRECTORY = "builder"  # a cluster puts it next to the fallback EL's data directory
READ_PERIOD_S = 0.05
POSTPONE_S_MAX = 30.0  # the builder may never return


class BuilderCrashes:
    """The hashes of the transactions that crashed the builder recently. `data_dir` is the fallback EL's."""

    def __init__(self, data_dir: Path, clock: Callable[[], float]) -> None:
        self._directory = data_dir.parent / BUILDER_DIRECTORY
        self._clock = clock
        self._read_at_s = float("-inf")
        self._first_seen_s: dict[object, float] = {}

    def __contains__(self, tx_hash: object) -> bool:
        now = self._clock()
        if now - self._read_at_s > READ_PERIOD_S:
            self._read_at_s = now
            hashes = read_crashing_transactions(self._directory, read_crash_report(self._directory))
            self._first_seen_s = {each: self._first_seen_s.get(each, now) for each in hashes}
        return tx_hash in self._first_seen_s and now < self._first_seen_s[tx_hash] + POSTPONE_S_MAX
