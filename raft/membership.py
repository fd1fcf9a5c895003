"""Raft cluster membership: the initial members, overlaid with the membership changes in the log.

The first leader stores its configured peers in the log as the initial members. From then on the configuration supplies
only addresses. A log that has no such entry, because it is empty or comes from an earlier release, takes the configured
peers as its initial members.

One member changes at a time. A change takes effect as soon as its entry is in a node's log, even before it is
committed (Raft dissertation, section 4.1), and is undone if the entry is truncated. PySyncObj has its own membership
changes but rolls them back whenever two messages overlap; here, membership is always derived from the current log.

A non-voter receives the log, but counts toward no quorum, never campaigns and is never asked for its vote. It does
respond to a candidate that asks: that candidate's log holds its promotion, and the election may need the vote.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final

import msgspec

from flashblocks.raft.replication import Log
from flashblocks.raft.settings import MEMBERS_MAX, RaftSettingsError, split_address

MEMBERSHIP_ENTRY_PREFIX: Final = b"\x02"
"""First byte of a log entry that adds or removes a member."""
INITIAL_MEMBERS_ENTRY_PREFIX: Final = b"\x04"
"""First byte of the log entry that holds the initial members. Earlier releases skip it."""

NON_MEMBER_MESSAGE_TYPES: Final = ("append_entries", "pre_vote", "request_vote", "ask_memory", "memory", "time")
"""Message types accepted from a non-member, which may be a voter that this log does not know yet."""


class MemberChange(msgspec.Struct, frozen=True, array_like=True):
    """Add member `node` at "host:port" or change its suffrage, or remove the member if `address` is None."""

    node: str
    address: str | None
    voter: bool = True
    configured: bool = False
    """Whether `address` came from the configuration, so that a later configuration may move the member."""


class InitialMembers(msgspec.Struct, frozen=True, array_like=True):
    """The voters before any change, each with the "host:port" to use if the configuration has none."""

    addresses: dict[str, str]


class MembershipOverlay(msgspec.Struct, frozen=True, array_like=True):
    """The membership up to some log index: the latest change per member, their total count, and the initial members."""

    changed: dict[str, str | None] = {}
    count: int = 0
    non_voters: frozenset[str] = frozenset()
    configured: frozenset[str] = frozenset()
    initial: dict[str, str] = {}

    def with_change(self, change: MemberChange | InitialMembers) -> MembershipOverlay:
        """Return a copy with one more entry applied."""
        if isinstance(change, InitialMembers):
            return msgspec.structs.replace(self, initial=change.addresses)
        node = {change.node}
        return MembershipOverlay(
            {**self.changed, change.node: change.address},
            self.count + 1,
            self.non_voters - node if change.voter else self.non_voters | node,
            self.configured | node if change.configured else self.configured - node,
            self.initial,
        )


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The sorted names of the voters and of all members, at one version of the membership."""

    version: int = 0
    voters: tuple[str, ...] = ()
    members: tuple[str, ...] = ()


class MemberChangeRejected(Exception):
    """A membership change is not allowed now; the membership is unchanged."""


_encode = msgspec.msgpack.Encoder().encode
_DECODERS: Final[dict[bytes, Callable[[bytes], MemberChange | InitialMembers]]] = {
    MEMBERSHIP_ENTRY_PREFIX: msgspec.msgpack.Decoder(MemberChange).decode,
    INITIAL_MEMBERS_ENTRY_PREFIX: msgspec.msgpack.Decoder(InitialMembers).decode,
}


def encode_change(change: MemberChange) -> bytes:
    """Encode a membership change as a log entry."""
    return MEMBERSHIP_ENTRY_PREFIX + _encode(change)


class Membership:
    """The cluster members according to one node's log.

    Args:
        base: The "host:port" of each configured peer. These are the initial members unless the log has others.
        joining: The configured "host:port" of nodes that are members only if the log says so.
    """

    def __init__(self, base: Mapping[str, str], joining: Mapping[str, str] | None = None) -> None:
        self._base = dict(base)
        self._configured = {**(joining or {}), **base}
        self._snapshot_overlay = MembershipOverlay()
        self._entries: list[tuple[int, MemberChange | InitialMembers]] = []
        self.addresses: Mapping[str, str] = {}
        """The address of every member, by name."""
        self.voters: frozenset[str] = frozenset()
        self.version = 1
        """Increases with every change. Within one log, equal versions mean equal members."""
        self.is_stored = False
        """Whether the log holds the initial members, so that the configured peers no longer decide who votes."""
        self._refresh()

    @property
    def configuration(self) -> Configuration:
        """The current members, without their addresses."""
        return Configuration(self.version, tuple(sorted(self.voters)), tuple(sorted(self.addresses)))

    def initial_members_entry(self) -> bytes:
        """Return the log entry that stores the configured peers as the initial members."""
        return INITIAL_MEMBERS_ENTRY_PREFIX + _encode(InitialMembers(self._base))

    def on_entry(self, command: bytes, index: int) -> bool:
        """Process an appended log entry and return whether the members changed."""
        if command[:1] not in _DECODERS:
            return False
        self._entries.append((index, _DECODERS[command[:1]](command[1:])))
        return self._refresh()

    def on_truncate(self, index: int) -> bool:
        """Undo the changes from `index` onward after a truncation and return whether the members changed."""
        if not self._entries or self._entries[-1][0] < index:
            return False
        self._entries = [entry for entry in self._entries if entry[0] < index]
        return self._refresh()

    def restore(self, snapshot_overlay: MembershipOverlay, index: int, log: Log) -> bool:
        """Rebuild from a snapshot that ends at `index` and the log after it; return whether the members changed."""
        self._snapshot_overlay = snapshot_overlay
        behind = (log[position] for position in range(len(log)))
        later = (entry for entry in behind if entry[1] > index)  # an earlier command may have to be read from disk
        self._entries = [
            (at, _DECODERS[command[:1]](command[1:])) for command, at, _ in later if command[:1] in _DECODERS
        ]
        return self._refresh()

    def set_configured(self, addresses: Mapping[str, str]) -> bool:
        """Replace the configured addresses; return whether a member has moved."""
        self._configured = dict(addresses)
        return self._refresh()

    def overlay(self, index: int) -> MembershipOverlay:
        """Return the changes up to `index`, for a snapshot that ends there."""
        found = self._snapshot_overlay
        for at, change in self._entries:
            if at <= index:
                found = found.with_change(change)
        return found

    def uncommitted_change(self, commit_index: int) -> MemberChange | None:
        """Return the latest change if it is not committed yet. All earlier ones are."""
        pending = (change for at, change in reversed(self._entries) if at > commit_index)
        return next((change for change in pending if isinstance(change, MemberChange)), None)

    def is_quorum(self, names: Iterable[str]) -> bool:
        """Return whether these nodes include a majority of the voters."""
        return _is_majority(names, self.voters)

    def validate_change(self, change: MemberChange, leader_id: str, caught_up: set[str], commit_index: int) -> None:
        """Check that the leader may propose this change now.

        Args:
            caught_up: The other members that have a link to the leader and keep up with its log.

        Raises:
            MemberChangeRejected: If the change is not allowed.
        """
        if self.uncommitted_change(commit_index) is not None:
            raise MemberChangeRejected("the previous membership change is not committed yet: try again")
        node = change.node
        available = caught_up | {leader_id}
        if change.address is None and node not in self.addresses:
            raise MemberChangeRejected(f"{node} is not a member")
        if change.address is None or (change.address == self.addresses.get(node) and not change.voter):
            self._check_loss_of_vote(node, leader_id, available)
        elif change.address == self.addresses.get(node) and node not in self.voters:
            self._check_promotion(node, available)
        else:
            self._check_addition(node, change.address, voter=change.voter)

    def _check_loss_of_vote(self, node: str, leader_id: str, available: set[str]) -> None:
        if node == leader_id:
            raise MemberChangeRejected(f"{node} is the leader: transfer leadership first")
        remaining = self.voters - {node}
        if not _is_majority(available, remaining):
            raise MemberChangeRejected(
                f"without {node} no majority of the remaining {len(remaining)} members is connected and caught up: "
                f"bring back {', '.join(sorted(remaining - available))} and try again"
            )

    def _check_promotion(self, node: str, available: set[str]) -> None:
        if node not in available:
            raise MemberChangeRejected(f"{node} has no Raft link or has not caught up with the log: try again")
        voters = self.voters | {node}
        if not _is_majority(available, voters):
            raise MemberChangeRejected(
                f"with {node} as a voter no majority of the {len(voters)} voters is connected and caught up: "
                f"bring back {', '.join(sorted(voters - available))} and try again"
            )

    def _check_addition(self, node: str, address: str, *, voter: bool) -> None:
        if node in self.addresses:
            raise MemberChangeRejected(f"{node} is a member already, at {self.addresses[node]}: remove it first")
        if address in self.addresses.values():
            raise MemberChangeRejected(f"another member has the address {address}")
        if len(self.addresses) >= MEMBERS_MAX:
            raise MemberChangeRejected(f"{len(self.addresses)} members, at most {MEMBERS_MAX} supported")
        try:
            split_address(address, label=node)
        except RaftSettingsError as error:
            raise MemberChangeRejected(str(error)) from None
        if voter:
            raise MemberChangeRejected(f"{node} must catch up as a non-voter before it votes")

    def _refresh(self) -> bool:
        overlay = self._snapshot_overlay
        for _, change in self._entries:
            overlay = overlay.with_change(change)
        initial = overlay.initial or self._base
        addresses = {name: self._configured.get(name, address) for name, address in initial.items()}
        for name, address in overlay.changed.items():
            if address is None:
                addresses.pop(name, None)
            else:
                addresses[name] = self._configured.get(name, address) if name in overlay.configured else address
        voters = frozenset(addresses) - overlay.non_voters
        changed = (addresses, voters, 1 + overlay.count) != (self.addresses, self.voters, self.version)
        self.addresses = addresses
        self.voters = voters
        self.version = 1 + overlay.count
        self.is_stored = bool(overlay.initial)
        return changed


def _is_majority(names: Iterable[str], voters: frozenset[str]) -> bool:
    return len(voters.intersection(names)) * 2 > len(voters)
