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

    def add(self, diff: StateDiff) -> None:
        """Merge in the next diff."""
        self._codes.update(diff.codes)
        for change in diff.accounts:
            self._accounts[change.key] = change
            if change.storage:
                self._storage.setdefault(change.key, {}).update(change.storage)

    def to_diff(self, parent_root: bytes, root: bytes) -> StateDiff:
        """Return the accumulated changes as one diff from `parent_root` to `root`."""
        accounts = self._accounts.copy()
        for key, storage in self._storage.items():
            accounts[key] = msgspec.structs.replace(accounts[key], storage=storage)
        return StateDiff(parent_root, root, tuple(accounts.values()), self._codes)
