"""Which paths of a data directory are ours. Every command must leave other programs' files alone."""

import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from pathlib import Path

from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.jaeger import JAEGER
from flashblocks.actors.cluster.operator_config import OPERATOR_CONFIG_FILE
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, LOG_DIRECTORY, RAFT_PASSWORD_FILE
from flashblocks.actors.cluster.reaper import remove_path
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE, PID_FILES_DIRECTORY
from flashblocks.actors.cluster.size import SIZE_FILE
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.component.chain_files import (
    CHAIN_FILE,
    FORK_FILE,
    GENESIS_OUTLINE_FILE,
    GENESIS_STATE_PREFIX,
    read_cluster_identity,
)
from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.actors.component.restored_data import RESTORED_DIRECTORY
from flashblocks.actors.external.programs import DEPENDENCY_SET_FILE, L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.tracing.disk_budget import RECORD_FILE
from flashblocks.tracing.names import EVENTS
from flashblocks.wire.chain_identity import IDENTITY_FILE

OWN_PATTERNS = (
    *(GENESIS_FILE, CHAIN_FILE, ROLLUP_FILE, L1_CHAIN_FILE, FORK_FILE, ACCOUNTS_FILE, JWT_FILE, RAFT_PASSWORD_FILE),
    *(SIZE_FILE, ENDPOINTS_FILE, OPERATOR_CONFIG_FILE, RESTORED_DIRECTORY, GENESIS_OUTLINE_FILE, DEPENDENCY_SET_FILE),
    SPEC_FILE,
    *(f"{GENESIS_STATE_PREFIX}*.{suffix}*" for suffix in ("mdb", "tmp")),
    *(f"sequencer-[0-9]/{each}" for each in ("op-node", "conductor", "rollup-boost", "builder", "fallback-el")),
    *("proxy-[0-9]/websocket-proxy", "rpc-[0-9]/rpc-node", "ingress-[0-9]/ingress", "page-0/page"),
    f"{EVENTS}/host-*",
    *(f"{each}/{each}" for each in ("l1", "batcher", JAEGER)),
)
"""What a cluster or a restore writes, except the logs."""
INPUT_FILES = (GENESIS_FILE, JWT_FILE, RAFT_PASSWORD_FILE)
"""What an operator may put into a new data directory."""


def check_names_are_free(data_dir: Path, spared: Collection[str] = ()) -> None:
    """Raise `FileExistsError` if a cluster would overwrite or delete a file in a directory that none has used yet.

    Args:
        spared: Names that this start does not write.
    """
    if (data_dir / RECORD_FILE).exists() or read_cluster_identity(data_dir).genesis_hash:
        return
    logs = [
        path for name in (*COMPONENTS, JAEGER, "batcher") for path in data_dir.glob(f"{LOG_DIRECTORY}/{name}-[0-9].*")
    ]
    for path in own_paths(data_dir) + logs:
        # An operator may have copied a component's directory from a lost host.
        if path.name not in (*INPUT_FILES, *spared) and not (path / IDENTITY_FILE).exists():
            raise FileExistsError(f"a cluster would overwrite {path}; move it away, or choose another --data-dir")


def own_paths(data_dir: Path) -> list[Path]:
    """Return the files and the components' directories in *data_dir* that match `OWN_PATTERNS`."""
    return [path for pattern in OWN_PATTERNS for path in data_dir.glob(pattern)]


def remove_added_paths(data_dir: Path, paths_before: Collection[Path]) -> None:
    """Remove the `own_paths` of *data_dir* that are not among *paths_before*, which also has its entries."""
    added = [path for path in own_paths(data_dir) if path not in paths_before]
    for path in added:
        remove_tree(path)
    for instance in {path.parent for path in added} - {data_dir, *paths_before}:
        with suppress(OSError):  # another program has a file in it
            instance.rmdir()


def remove_instances(host: HostPaths, instances: Sequence[str]) -> None:
    """Delete the pid files of stopped *instances* on this host, and the directories that their components marked."""
    for instance in instances:
        for name in COMPONENTS:
            if (host.data_dir / instance / name / IDENTITY_FILE).exists():
                remove_path(str(host.data_dir / instance / name))
        with suppress(OSError):  # another program has a file in it
            (host.data_dir / instance).rmdir()
        for path in (host.run_dir / PID_FILES_DIRECTORY).glob(f"{instance}.*"):
            path.unlink(missing_ok=True)


def remove_tree(path: Path) -> None:
    """Remove a file, or a directory with its content. A symbolic link is not followed."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()
