"""How many journals and clocks may be faulty at once. Beyond that, the product guarantees nothing.

The simulator restricts its faults only in these ways, of which `override.py` applies the second:

- Lost journals or wrong clocks are never a majority of the voters, whichever membership changes take effect. Two of
  four clocks are never wrong. A conductor with a new disk is configured with all its peers.
- An overridden group has all that was committed, its conductor is not killed, its clock is not far ahead, and the
  returning quorum can reach it. No member changes and no invalid block is sealed meanwhile.
"""

from collections import Counter

from flashblocks.actors.conductor.actor import RAFT_DIRECTORY
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.network import Network
from flashblocks.raft.journal import REJOINING_FILE, VOTE_FILE
from flashblocks.raft.records import SEGMENT_HEADER_BYTES


class FaultBudget:
    """Keeps lost journals and wrong clocks from being a quorum, whichever membership changes take effect."""

    def __init__(self, network: Network, groups: list[str]) -> None:
        self._network = network
        self._groups = groups
        self.wrong_clocks: Counter[str] = Counter()
        """The faults in progress, by group."""
        self.absences: Counter[str] = Counter()
        """The operations in progress during which a group may be no voter."""

    def rejoining(self) -> list[str]:
        """Return the groups whose journals are not intact."""
        return [group for group in self._groups if is_rejoining(self._network.slots[f"{group}/conductor"].disk)]

    def allows(self, *, lost_journal: str = "", wrong_clock: str = "", absent: str = "") -> bool:
        """Return whether the named group may lose its journal, have a wrong clock, or cease to be a voter."""
        voters = set(self._groups) - {absent, *+self.absences}
        lost = {lost_journal, *self.rejoining()} - {""}
        wrong = {wrong_clock, *+self.wrong_clocks} - {""}
        right = voters - wrong
        # Of two clocks the earlier one counts, which is safe although it may stop the chain.
        return len(lost) <= len(voters - lost) and (len(wrong) < len(right) or len(wrong) == len(right) == 1)


def is_rejoining(disk: DataDirectory) -> bool:
    """Return whether a conductor's journal is damaged or missing, or has not been refilled since it was."""
    directory = disk.path / RAFT_DIRECTORY
    is_damaged = any(path.stat().st_size < SEGMENT_HEADER_BYTES for path in directory.glob("log-*.segment"))
    return (
        is_damaged or disk.is_damaged or (directory / REJOINING_FILE).exists() or not (directory / VOTE_FILE).exists()
    )
