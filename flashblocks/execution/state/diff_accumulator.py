"""Several state diffs, one after the other, put together into one."""

from dataclasses import dataclass, field

import msgspec

from flashblocks.execution.state.world import AccountDiff, StateDiff


@dataclass(slots=True)
class DiffAccumulator:
    """What several blocks, or parts of one, have changed."""

    _accounts: dict[bytes, AccountDiff] = field(default_factory=dict)  # the last word on each, but for its storage
    _storage: dict[bytes, dict[bytes, bytes]] = field(default_factory=dict)
    _codes: dict[bytes, bytes] = field(default_factory=dict)

    def add(self, diff: StateDiff) -> None:
        """The next one's."""
        self._codes.update(diff.codes)
        for change in diff.accounts:
            self._accounts[change.key] = change
            if change.storage:
                self._storage.setdefault(change.key, {}).update(change.storage)

    def to_diff(self, parent_root: bytes, root: bytes) -> StateDiff:
        """All of it as one diff, which leads from the first root to the second."""
        accounts = self._accounts.copy()
        for key, storage in self._storage.items():
            accounts[key] = msgspec.structs.replace(accounts[key], storage=storage)
        return StateDiff(parent_root, root, tuple(accounts.values()), self._codes)
