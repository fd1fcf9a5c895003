"""Decides whether a stopped cluster's groups can recover every sealed block that its directories show. It does no I/O.

- Raft continues from any log that a quorum can elect. A rewind in that log explains the higher blocks of a directory
  that has missed it.
- A group whose clients are ahead of its own log has built those blocks under an override. A quorum commits
  them unless it outvotes that override; see `flashblocks.conductor.rejoin`.
- The execution clients get missing blocks from each other, and the newest ones from the logs, but none from the edge.
- If all logs are empty, the first leader commits the blocks of its own fallback EL. Any voter may be that leader.
"""

from collections.abc import Sequence

import msgspec

EVEN_VOTERS_MAX = 4
"""Among this many voters at most, half of the logs elect a leader; see `raft.log_statuses`."""


class Blocks(msgspec.Struct, frozen=True):
    """What one component's directory shows of the chain.

    Attributes:
        head: The number of its newest sealed block.
        rewind_epoch: The newest rewind that it is known to reflect.
    """

    directory: str
    head: int
    rewind_epoch: int = 0


class RaftLog(msgspec.Struct, frozen=True, kw_only=True):
    """The state after the last entry of a conductor's log.

    Attributes:
        earliest: The number of the oldest block that the state holds; `head` + 1 if it holds none.
        rewind_epoch: The epoch of the newest rewind, or 0.
        epoch: The newest leader epoch, which `owner` has claimed.
        is_rejoining: Whether the member has lost entries, and so does not lead.
        voters: Those of the membership with this `version`. Earlier releases did not store them.
    """

    head: int
    earliest: int
    rewind_epoch: int = 0
    epoch: int = 0
    owner: str = ""
    has_open_block: bool = False
    is_rejoining: bool = False
    version: int = 0
    voters: tuple[str, ...] = ()

    def accounts_for(self, blocks: Blocks) -> bool:
        """Return whether this log reaches the head of *blocks*, or has a rewind that may have discarded it."""
        return blocks.head <= self.head or self.rewind_epoch > blocks.rewind_epoch


class GroupData(msgspec.Struct, frozen=True):
    """What a group starts with.

    Attributes:
        log: None if it is empty or damaged.
        override_epoch: The epoch of an override whose end the conductor has not recorded, or 0.
    """

    name: str
    fallback: Blocks
    builder: Blocks
    log: RaftLog | None = None
    is_voter: bool = True
    override_epoch: int = 0


class Shortfall(msgspec.Struct, frozen=True):
    """The chain has run to the head of `shown`, but is certain to continue only from block `recoverable`."""

    shown: Blocks
    recoverable: int
    cause: str


def find_shortfall(groups: Sequence[GroupData], others: Sequence[Blocks], start: int) -> Shortfall | None:
    """Return the furthest block that a start could replace, or None if it would replace none.

    Args:
        others: The directories of the edge, and those that no group will use.
        start: The number of the block on which an empty Raft log begins.
    """
    stores = [*others, *(store for each in groups for store in (each.fallback, each.builder))]
    stores.sort(key=lambda each: (-each.head, each.directory.startswith("ingress")))  # it has no blocks to copy
    logs = {each.name: each.log for each in groups if each.log is not None}
    if not logs:
        return _without_logs([each for each in groups if each.is_voter], stores[0], start)
    overridden = max(map(_reach_of_override, groups))
    voters = _voters(groups)
    for store in (each for each in stores if each.head > overridden):
        behind = [name for name, log in logs.items() if not log.accounts_for(store)]
        electors = [name for name in behind if name in voters and not logs[name].is_rejoining]
        if len(behind) == len(logs) or 2 * len(electors) > len(voters) > 0:
            cause = f"no later block is in the Raft log of {', '.join(behind)}"
            return Shortfall(store, max(logs[name].head for name in behind), cause)
    return None


def _reach_of_override(group: GroupData) -> int:
    """Return the block that was open when the group's override ended, or 0. The edge may have sealed it already."""
    head = max(group.fallback.head, group.builder.head)
    return head + 1 if group.log is not None and head > group.log.head else 0


def find_override(groups: Sequence[GroupData]) -> GroupData | None:
    """Return the group that has the newest blocks of an override, unless its log shows that this has been outvoted."""
    logged = [(each, each.log) for each in groups if each.log is not None]
    recorded = [
        each
        for each, log in logged
        if each.override_epoch and each.fallback.head > log.head
        if log.epoch <= each.override_epoch or log.owner == each.name
    ]
    if recorded:
        return max(recorded, key=lambda each: each.fallback.head)
    # Earlier releases record no override, and neither does op-node's. Without a rewind, nothing else explains this.
    ahead = [each for each, _ in logged if all(each.fallback.head > log.head for _, log in logged)]
    is_certain = len(ahead) == 1 and not any(log.rewind_epoch for _, log in logged)
    return ahead[0] if is_certain and not find_outvoting(ahead[0], groups) else None


def find_outvoting(standalone: GroupData, groups: Sequence[GroupData]) -> list[GroupData]:
    """Return the groups whose logs would outvote an override: they have a later epoch, or entries of two more blocks.

    That is every other group if the standalone one has lost entries, and so cannot lead.
    """
    own = standalone.log
    assert own is not None

    def outvotes(log: RaftLog) -> bool:
        if log.epoch > own.epoch and log.owner == standalone.name:  # the quorum was committing the override's blocks
            return False
        return own.is_rejoining or log.epoch > own.epoch or log.head + log.has_open_block > own.head + 1

    return [each for each in groups if each is not standalone and each.log is not None and outvotes(each.log)]


def _without_logs(voters: Sequence[GroupData], furthest: Blocks, start: int) -> Shortfall | None:
    reach = {each.name: max(start, each.fallback.head) for each in voters}
    behind = [name for name, number in reach.items() if number < furthest.head]
    if not behind:
        return None
    cause = f"no conductor has a Raft log, and blocks are missing in the fallback EL of {', '.join(behind)}"
    return Shortfall(furthest, min(reach.values()), cause)


def find_gap(groups: Sequence[GroupData], others: Sequence[Blocks]) -> Shortfall | None:
    """Return the furthest block if the execution clients cannot reach the blocks that the Raft logs still hold."""
    logs = {each.name: each.log for each in groups if each.log is not None}
    stored = max(store.head for each in groups for store in (each.fallback, each.builder))
    earliest = min((log.earliest for log in logs.values()), default=0)
    if earliest <= stored + 1:
        return None
    shown = [*others, *(Blocks(f"{name}/conductor", log.head) for name, log in logs.items())]
    cause = f"no execution client has a later block, and the Raft logs hold none before block {earliest}"
    return Shortfall(max(shown, key=lambda each: each.head), stored, cause)


def find_lost_quorum(groups: Sequence[GroupData]) -> list[str]:
    """Return the voters without an intact log if others have one, but too few to elect a leader."""
    voters = _voters(groups) or [each.name for each in groups if each.is_voter]
    lost = [each.name for each in groups if each.name in voters and (each.log is None or each.log.is_rejoining)]
    can_elect = 2 * len(lost) < len(voters) or 2 * len(lost) == len(voters) <= EVEN_VOTERS_MAX
    return [] if can_elect or not any(each.log for each in groups) else lost


def _voters(groups: Sequence[GroupData]) -> Sequence[str]:
    logs = [each.log for each in groups if each.log is not None and each.log.voters]
    return max(logs, key=lambda log: log.version).voters if logs else ()
