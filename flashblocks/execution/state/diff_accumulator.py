"""Merge a sequence of state diffs into one."""

from dataclasses import dataclass, field

import msgspec

from flashblocks.execution.state.world import AccountDiff, StateDiff


@dataclass(slots=True)
class DiffAccumulator:
    """The combined state changes of several consecutive blocks or flashblocks."""

    _accounts: dict[bytes, AccountDiff] = field(default_factory=dict)  # latest diff per account, except storage
    _storage: dict[bytes, dict[bytes, bytes]] = field(default_factory=dict)
    _codes: dict[bytes, bytes] = field(default_factory=dict)
    _deleted: set[bytes] = field(default_factory=set)

    def can_add(self, diff: StateDiff) -> bool:
        """Return whether a diff can be merged in. One diff cannot both delete an account and create it again."""
        return not self._deleted or self._deleted.isdisjoint([change.key for change in diff.accounts])

    @property
    def change_count(self) -> int:
        """The number of distinct accounts and slots that changed."""
        return len(self._accounts) + sum(map(len, self._storage.values()))

    def add(self, diff: StateDiff) -> None:
        """Merge in the next diff."""
        self._codes.update(diff.codes)
        for change in diff.accounts:
            self._accounts[change.key] = change
            if not change.exists:
                self._deleted.add(change.key)
            elif change.storage:
                self._storage.setdefault(change.key, {}).update(change.storage)

    def to_diff(self, parent_root: bytes, root: bytes) -> StateDiff:
        """Return the accumulated changes as one diff from `parent_root` to `root`."""
        accounts = self._accounts.copy()
        for key, storage in self._storage.items():
            accounts[key] = msgspec.structs.replace(accounts[key], storage=storage)
        return StateDiff(parent_root, root, tuple(accounts.values()), self._codes)
