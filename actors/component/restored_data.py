"""The data of a restored chain, which each component copies into its own directory when it first starts.

`flashblocks restore` does not know how many components there will be, so it writes one copy next to the genesis file.
"""

import os
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.component.chain_files import CHAIN_FILE
from flashblocks.actors.component.startup_progress import ProgressReporter, component_progress
from flashblocks.tracing.logs import Logger
from flashblocks.wire.durable import make_directory, sync_directory
from flashblocks.wire.files import read_json
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.hexadecimal import to_bytes

RESTORED_DIRECTORY = "restored"
EXECUTION_DATA = "execution"
DATA_BY_COMPONENT = {
    **dict.fromkeys(("builder", "fallback-el", "rpc-node"), EXECUTION_DATA),
    "op-node": "op-node",
    "l1": "l1",
}
COPY_CHUNK_BYTES = 1 << 20
RESTORE_REASON = "restored from a backup"


class RestorePoint(msgspec.Struct, frozen=True):
    """The `restored` entry of ``chain.json``: the last block of the backup, on which the new Raft log begins."""

    number: int
    hash: str
    archives_reindex: bool
    """Whether an archive node builds its database from the block log, because the backup has no old states."""
    epoch: int = 0
    """The Unix time of the restore, above which the new log's leader epochs begin; 0 if an earlier release restored.

    The backup cannot know the epochs that followed it, but the clock advances faster than they do.
    """


def read_restore_point(genesis_path: str) -> RestorePoint | None:
    """Return where the chain of a genesis file was restored, or None if it never was. Raises OSError or ValueError."""
    path = Path(genesis_path).parent / CHAIN_FILE
    if not genesis_path or not path.exists():
        return None
    return msgspec.convert(read_json(path).get("restored"), RestorePoint | None)


def read_restored_head(genesis_path: str) -> tuple[int, bytes] | None:
    """Return the number and hash of the block on which a restored chain continues, or None for any other chain."""
    point = read_restore_point(genesis_path)
    return None if point is None else (point.number, to_bytes(point.hash, 32, "restored.hash"))


def read_restore_rewind(genesis_path: str) -> RewindFrame | None:
    """Return the rewind that announces a restore to the subscribers of the original chain, or None if there is none."""
    point = read_restore_point(genesis_path)
    if point is None or not point.epoch:
        return None
    return RewindFrame(point.epoch, point.number, to_bytes(point.hash, 32, "restored.hash"), 0, RESTORE_REASON)


def copy_restored_data(component: str, settings: Any, log: Logger) -> None:
    """Copy the restored files that the component's data directory lacks, if there are any. Raises OSError."""
    if component not in DATA_BY_COMPONENT or not settings.data_dir:
        return
    source = Path(settings.genesis_path).parent / RESTORED_DIRECTORY / DATA_BY_COMPONENT[component]
    data_dir = Path(settings.data_dir)
    missing = [path for path in source.glob("*") if not (data_dir / path.name).exists()]
    point = read_restore_point(settings.genesis_path) if missing else None
    if point is None:
        return
    is_archive = getattr(settings, "archive", False) or getattr(settings, "rewindable", False)
    skipped = shutil.ignore_patterns("*.mdb") if is_archive and point.archives_reindex else None
    log.info("copying the restored data", block=point.number)
    make_directory(data_dir)
    with component_progress(data_dir, log) as progress:
        copy = partial(_copy_file, progress=progress)
        for path in missing:
            temporary = data_dir / f".{path.name}.partial"
            if path.is_dir():
                shutil.copytree(path, temporary, ignore=skipped, copy_function=copy, dirs_exist_ok=True)
                for directory, _, _ in os.walk(temporary):
                    sync_directory(Path(directory))
            else:
                copy(str(path), str(temporary))
            temporary.rename(data_dir / path.name)
    sync_directory(data_dir)


def _copy_file(source: str, target: str, progress: ProgressReporter) -> None:
    total = os.stat(source).st_size
    with open(source, "rb") as original, open(target, "wb") as copy:
        while chunk := original.read(COPY_CHUNK_BYTES):
            copy.write(chunk)
            progress(f"copying the restored {Path(source).name}", original.tell(), total)
        copy.flush()
        os.fsync(copy.fileno())
