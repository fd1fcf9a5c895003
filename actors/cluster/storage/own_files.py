"""Which paths of a data directory are ours. A command that undoes its work must leave other programs' files alone."""

import shutil
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE
from flashblocks.actors.cluster.jaeger import JAEGER
from flashblocks.actors.cluster.operator_config import OPERATOR_CONFIG_FILE
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, RAFT_PASSWORD_FILE
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE
from flashblocks.actors.cluster.size import SIZE_FILE
from flashblocks.actors.component.chain_files import CHAIN_FILE, FORK_FILE, GENESIS_OUTLINE_FILE, GENESIS_STATE_PREFIX
from flashblocks.actors.component.restored_data import RESTORED_DIRECTORY
from flashblocks.actors.external.programs import DEPENDENCY_SET_FILE, L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.tracing.names import EVENTS

OWN_PATTERNS = (
    *(GENESIS_FILE, CHAIN_FILE, ROLLUP_FILE, L1_CHAIN_FILE, FORK_FILE, ACCOUNTS_FILE, JWT_FILE, RAFT_PASSWORD_FILE),
    *(SIZE_FILE, ENDPOINTS_FILE, OPERATOR_CONFIG_FILE, RESTORED_DIRECTORY, GENESIS_OUTLINE_FILE, DEPENDENCY_SET_FILE),
    *(f"{GENESIS_STATE_PREFIX}*.{suffix}*" for suffix in ("mdb", "tmp")),
    *(f"sequencer-[0-9]/{each}" for each in ("op-node", "conductor", "rollup-boost", "builder", "fallback-el")),
    *("proxy-[0-9]/websocket-proxy", "rpc-[0-9]/rpc-node", "ingress-[0-9]/ingress", "page-0/page"),
    f"{EVENTS}/host-*",
    *(f"{each}/{each}" for each in ("l1", "batcher", JAEGER)),
)
"""What a single-machine cluster or a restore writes, except the logs."""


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


def remove_tree(path: Path) -> None:
    """Remove a file, or a directory with its content. A symbolic link is not followed."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink()
