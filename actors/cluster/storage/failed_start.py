"""Undoing what a failed ``flashblocks up`` has stored in a data directory that already held a chain.

The components read their options from the directory, so those are written before it is known whether they work.
"""

import os
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from flashblocks.actors.cluster.plan import GENESIS_FILE, ClusterOptions, OptionsError
from flashblocks.actors.cluster.size import SIZE_FILE, StoredSize, read_stored_size
from flashblocks.actors.cluster.storage.own_files import own_paths, remove_added_paths
from flashblocks.actors.cluster.storage.preflight import DirectoryInUse, lock_data_directory
from flashblocks.actors.cluster.storage.stored_history import RAFT_DIRECTORIES, read_stored_history
from flashblocks.actors.component.chain_files import FORK_FILE, read_block_time_s
from flashblocks.actors.component.dev_chain import is_dev_genesis
from flashblocks.actors.component.restored_data import RESTORED_DIRECTORY
from flashblocks.actors.external.programs import ROLLUP_FILE
from flashblocks.execution.block.genesis_files import UPGRADES, activation_time
from flashblocks.wire.durable import write_file
from flashblocks.wire.genesis_outline import read_json_outline

RULE_FILES = (GENESIS_FILE, ROLLUP_FILE)
"""The files that ``--upgrade``, ``--dev`` and ``--skip-gap`` change."""
SETTING_FILES = (SIZE_FILE, FORK_FILE)
KEPT_RULES_NOTE = "the chain keeps this start's --upgrade, --dev and --skip-gap, because new blocks may depend on them"


class SavedOptions:
    """The options that a data directory has before a start.

    A genesis can take gigabytes, so the files are only held open. A start replaces them, and never writes into them.
    """

    def __init__(self, data_dir: Path) -> None:
        self._data_dir = data_dir
        self._files: dict[str, BinaryIO] = {}
        self._missing = {name for name in (*RULE_FILES, *SETTING_FILES) if not os.path.lexists(data_dir / name)}
        for name in (*RULE_FILES, *SETTING_FILES):
            with suppress(OSError):  # the start reports a file that it cannot read
                self._files[name] = (data_dir / name).open("rb")
                weakref.finalize(self, self._files[name].close)
        self._genesis = self._read_genesis()
        self._head = self._read_head(with_logs=False)
        self.has_chain = self._genesis is not None
        self.has_members = any(data_dir.glob(RAFT_DIRECTORIES))

    def has_new_blocks(self, options: ClusterOptions) -> bool:
        """Return whether the start with these *options* may have sealed a block."""
        head = self._read_head(with_logs=True)
        is_hidden = all(map(options.seats.get, ("conductor", "builder", "fallback-el")))
        return is_hidden or head is None or self._head is None or head > self._head

    def needs_new_rules(self, options: ClusterOptions) -> bool:
        """Return whether the start may have sealed a block that is invalid under the saved genesis."""
        old = self._genesis
        new = self._read_genesis()
        if old is None or new is None or old == new or not self.has_new_blocks(options):
            return False
        if is_dev_genesis(new) or old["config"].get("skipsLostTime") != new["config"].get("skipsLostTime"):
            return True  # such blocks may have any timestamp
        newest_timestamp = time.time() + (read_block_time_s(self._data_dir) or 0)
        schedules = ({activation_time(old, fork), activation_time(new, fork)} for fork in UPGRADES)
        return any(at is not None and at <= newest_timestamp for times in schedules if len(times) > 1 for at in times)

    def restore(self, *, keep_rules: bool) -> None:
        """Put the saved files back. The cluster must have stopped."""
        for name in SETTING_FILES if keep_rules else (*SETTING_FILES, *RULE_FILES):
            path = self._data_dir / name
            saved = self._files.get(name)
            if name == SIZE_FILE and not self.has_members and any(self._data_dir.glob(RAFT_DIRECTORIES)):
                self._restore_all_but_size()
            elif name in self._missing:
                path.unlink(missing_ok=True)
            elif saved is not None and not os.path.samestat(os.fstat(saved.fileno()), path.stat()):
                write_file(path, saved.read(), private=name in SETTING_FILES)

    def _restore_all_but_size(self) -> None:
        """Restore the other options in `SIZE_FILE`. This start has founded the Raft cluster, which fixes its size."""
        if (new := read_stored_size(self._data_dir)) is None:
            return
        saved = self._files.get(SIZE_FILE)
        old = msgspec.json.decode(saved.read(), type=StoredSize) if saved is not None else None
        old = old or read_stored_size(self._data_dir / RESTORED_DIRECTORY) or StoredSize(revision=0, size=new.size)
        kept = {field: getattr(new, field) for field in ("revision", "size", "placement", "ingresses")}
        write_file(self._data_dir / SIZE_FILE, msgspec.json.encode(msgspec.structs.replace(old, **kept)), private=True)

    def _read_genesis(self) -> dict[str, Any] | None:
        with suppress(OSError, ValueError):  # the start reports a damaged genesis
            genesis: dict[str, Any] = read_json_outline(self._data_dir / GENESIS_FILE)
            return genesis
        return None

    def _read_head(self, *, with_logs: bool) -> int | None:
        """Return the number of the newest sealed block, or None if the directory cannot be read."""
        with suppress(OSError):
            if (history := read_stored_history(self._data_dir, with_logs)) is not None:
                stores = (each.head for each in (history.initial, *history.stores.values()))
                return max(history.start, *stores, *(each.head for each in history.logs.values()))
        return None


@contextmanager
def undone_unless_started(
    data_dir: Path, options: ClusterOptions, has_started: Callable[[], bool], notify: Callable[[str], None]
) -> Iterator[None]:
    """Restore the options in *data_dir* after a start on this machine, unless it succeeded or another cluster runs."""
    paths_before = [*data_dir.glob("*"), *own_paths(data_dir)]
    saved = SavedOptions(data_dir)
    try:
        yield
    finally:
        try:
            if not has_started():
                _undo(data_dir, options, saved, paths_before, notify)
        except OSError as error:
            notify(f"the earlier options in {data_dir} could not be restored: {error.strerror}")


def _undo(
    data_dir: Path,
    options: ClusterOptions,
    saved: SavedOptions,
    paths_before: list[Path],
    notify: Callable[[str], None],
) -> None:
    with suppress(DirectoryInUse, OptionsError), ExitStack() as stack:
        if (lock := lock_data_directory(data_dir)) is not None:
            stack.callback(os.close, lock)
        if not saved.has_members and not saved.has_new_blocks(options):  # the first start after a restore
            remove_added_paths(data_dir, paths_before)
        if keep_rules := saved.needs_new_rules(options):
            notify(KEPT_RULES_NOTE)
        saved.restore(keep_rules=keep_rules)
