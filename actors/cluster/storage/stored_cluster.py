"""What a data directory says about its cluster, and how ``flashblocks up`` reconciles its options with that.

``size.json`` has the size, ``--keep-blocks``, ``--round-trip`` and ``--set``, and the genesis says whether the chain is
a development chain. Earlier releases wrote ``size.json`` only when scaling, so the rest is inferred from the
components' directories.
"""

import os
import tomllib
from collections.abc import Collection, Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.operator_config import OPERATOR_CONFIG_FILE
from flashblocks.actors.cluster.plan import GENESIS_FILE, ClusterOptions, OptionsError
from flashblocks.actors.cluster.size import ClusterSize, StoredSize, read_stored_size, with_stored_size
from flashblocks.actors.cluster.storage.own_files import remove_added_paths
from flashblocks.actors.cluster.storage.preflight import DirectoryInUse, lock_data_directory
from flashblocks.actors.component.chain_files import (
    read_block_time_s,
    read_chain_id,
    read_genesis_number,
    read_live_chain,
)
from flashblocks.actors.component.dev_chain import is_dev_genesis
from flashblocks.actors.component.restored_data import RESTORED_DIRECTORY
from flashblocks.actors.component.settings import migrate
from flashblocks.execution.chain.store import SEGMENT_MAGIC, SEGMENT_PATTERN, StoreError, read_frame
from flashblocks.wire.genesis_outline import read_json_outline

NOTE_EVENT = "note"
"""The progress event with which a start reports an option that it overrode, or that changed the directory."""
EDGE_FLAGS = {"proxies": "--proxies", "rpc_nodes": "--rpc-nodes", "ingresses": "--ingresses"}
EDGE_DIRECTORIES = {
    "proxies": ("proxy", "websocket-proxy"),
    "rpc_nodes": ("rpc", "rpc-node"),
    "ingresses": ("ingress", "ingress"),
}
REJOINING_MARKER = "conductor/raft/rejoining"  # as in `raft.journal`, which the command line does not import


class StoredCluster(msgspec.Struct, frozen=True, kw_only=True):
    """The facts in one data directory, or in those of all hosts. The defaults describe an empty directory."""

    size: StoredSize | None = None
    found: dict[str, int] = {}
    """The size that the components' directories imply, by field of `ClusterOptions`."""
    joined_groups: frozenset[int] = frozenset()
    """The groups whose conductor has been a Raft member."""
    last_groups: int = 0
    """The number of groups at the last start on a single machine; 0 on several hosts."""
    chain_id: int = 0
    live_chain_id: int = 0
    """That of the chain which this one was forked from, if any."""
    block_time_s: int | float = 0
    is_dev_chain: bool = False
    keep_blocks: int | None = None
    """None if the release that wrote the directory did not store it."""
    last_start: StoredSize | None = None
    """The newest file with ``--round-trip`` and ``--set``, which may be that of a backup."""
    is_pruned: bool = False
    """Whether the stores lack their oldest blocks. They are read only if the options depend on it."""


def read_stored_cluster(data_dir: Path, wants_dev_chain: bool = False) -> StoredCluster:
    """Read the facts in *data_dir*. Raises OptionsError if ``size.json`` is damaged."""
    size = read_stored_size(data_dir)
    backed_up = size or read_stored_size(data_dir / RESTORED_DIRECTORY)
    keep_blocks = None if backed_up is None else backed_up.keep_blocks
    is_dev_chain = False
    with suppress(OSError, ValueError):  # preparing the directory reports a damaged genesis
        is_dev_chain = is_dev_genesis(read_json_outline(data_dir / GENESIS_FILE))
    groups = _instances(data_dir, "sequencer", "conductor")
    found = {field: _instances(data_dir, *names) for field, names in EDGE_DIRECTORIES.items()} | {"groups": groups}
    return StoredCluster(
        size=size,
        found={field: max(indexes) + 1 for field, indexes in found.items() if indexes},
        joined_groups=frozenset(
            each for each in groups if not (data_dir / f"sequencer-{each}" / REJOINING_MARKER).exists()
        ),
        last_groups=_groups_of_last_start(data_dir) or max(groups, default=-1) + 1,
        chain_id=read_chain_id(str(data_dir / GENESIS_FILE)),
        live_chain_id=live.chain_id if (live := read_live_chain(str(data_dir / GENESIS_FILE))) else 0,
        block_time_s=read_block_time_s(data_dir) or 0,
        is_dev_chain=is_dev_chain,
        keep_blocks=keep_blocks,
        last_start=backed_up,
        is_pruned=not is_dev_chain and (keep_blocks is None or wants_dev_chain) and _are_stores_pruned(data_dir),
    )


def _instances(data_dir: Path, prefix: str, component: str) -> set[int]:
    """Return the indexes of the instances whose component has run. An operator may have mounted empty directories."""
    return {int(path.parent.name[-1]) for path in data_dir.glob(f"{prefix}-[0-9]/{component}")}


def _groups_of_last_start(data_dir: Path) -> int:
    try:
        return len(tomllib.loads((data_dir / OPERATOR_CONFIG_FILE).read_text())["sequencers"])
    except OSError, ValueError, KeyError:
        return 0


def _are_stores_pruned(data_dir: Path) -> bool:
    """Return whether every client lacks old blocks. One that does while another has them is still downloading."""
    paths = list(data_dir.glob("sequencer-*/*/chain/*.mdb")) or list(data_dir.glob(f"{RESTORED_DIRECTORY}/*/*/*.mdb"))
    if not paths:
        return False
    from flashblocks.execution.chain.checkpoints import read_manifest
    from flashblocks.execution.chain.database import Database

    first = read_genesis_number(str(data_dir / GENESIS_FILE)) + 1
    is_pruned = False
    for path in paths:
        with suppress(StoreError), closing(Database(path, read_only=True)) as database:  # its client repairs it
            if (manifest := read_manifest(database)) is not None:
                if manifest.earliest <= first:
                    return False
                is_pruned = True
    return is_pruned


def merge_hosts(hosts: Sequence[StoredCluster]) -> StoredCluster:
    """Combine the facts of several hosts. Each has a copy of the files, and the directories of its own components."""
    # A host may have missed a start. If that leaves a doubt, keep more blocks.
    size = max(
        (each.size for each in hosts if each.size is not None),
        key=lambda each: (each.revision, each.keep_blocks == 0, each.keep_blocks or 0),
        default=None,
    )
    backed_up = next((each.keep_blocks for each in hosts if each.keep_blocks is not None), None)
    return StoredCluster(
        size=size,
        found={field: max(each.found.get(field, 0) for each in hosts) for host in hosts for field in host.found},
        joined_groups=frozenset(group for each in hosts for group in each.joined_groups),
        chain_id=max((each.chain_id for each in hosts), default=0),
        live_chain_id=max((each.live_chain_id for each in hosts), default=0),
        block_time_s=max((each.block_time_s for each in hosts), default=0),
        is_dev_chain=any(each.is_dev_chain for each in hosts),
        keep_blocks=backed_up if size is None else size.keep_blocks,
        last_start=max(
            filter(None, (each.last_start for each in hosts)), key=lambda each: each.started_at, default=None
        ),
        is_pruned=any(each.is_pruned for each in hosts),
    )


def reconcile(
    options: ClusterOptions, omitted: Collection[str], stored: StoredCluster
) -> tuple[ClusterOptions, list[str]]:
    """Return the options that continue the *stored* cluster, and notes for the operator.

    Args:
        omitted: The fields of *options* that hold a default, because the operator did not choose them.

    Raises:
        OptionsError: If the options are invalid, or the directory cannot do what they ask for.
    """
    notes: list[str] = []
    chain = {
        field: value for field in ("chain_id", "block_time_s") if field in omitted and (value := getattr(stored, field))
    }
    options = msgspec.structs.replace(options, **chain)
    options = _with_kind(_with_size(options, omitted, stored, notes), omitted, stored, notes)
    options.check()
    if stored.last_start is not None:
        options = _with_round_trip(options, omitted, stored.last_start.round_trip_ms, notes)
        options = _with_overrides(options, omitted, stored.last_start.overrides, notes)
    return options, notes


def _with_round_trip(
    options: ClusterOptions, omitted: Collection[str], stored: int, notes: list[str]
) -> ClusterOptions:
    if stored and "round_trip_ms" in omitted:
        notes.append(f"--round-trip {stored} is applied, as stored in the data directory; --round-trip 0 turns it off")
        return msgspec.structs.replace(options, round_trip_ms=stored)
    if stored != options.round_trip_ms:
        notes.append(f"the cluster had --round-trip {stored}, and from now on has --round-trip {options.round_trip_ms}")
    return options


def _with_overrides(
    options: ClusterOptions, omitted: Collection[str], stored: dict[str, dict[str, str]], notes: list[str]
) -> ClusterOptions:
    stored = {component: values for component in stored if (values := migrate(stored[component]))}
    if stored == options.overrides:
        return options
    from flashblocks.actors.cluster.overrides import check_overrides, format_overrides

    if "overrides" not in omitted:
        had, has = (format_overrides(each) or "no --set" for each in (stored, options.overrides))
        notes.append(f"the cluster had {had}, and from now on has {has}")
        return options
    options = msgspec.structs.replace(options, overrides=stored)
    try:
        check_overrides(options)
    except OptionsError as error:
        raise OptionsError(f"{error}; the data directory has stored this, and --set '' removes it") from None
    notes.append(f"{format_overrides(stored)} is applied, as stored in the data directory; --set '' turns it off")
    return options


def _with_size(
    options: ClusterOptions, omitted: Collection[str], stored: StoredCluster, notes: list[str]
) -> ClusterOptions:
    """Keep the groups, which are Raft members, and what ``scale`` has set. Other sizes follow the options."""
    size = stored.size or _infer_size(options, omitted, stored)
    if size is None:
        return options
    kept = with_stored_size(options, size)
    fixed = {*(["groups"] if "groups" in stored.found else []), *(["proxies", "rpc_nodes"] if size.revision else [])}
    changes: dict[str, Any] = {}
    for field, flag in {"groups": "--groups", **EDGE_FLAGS}.items():
        wanted, has = getattr(options, field), getattr(kept, field)
        if field in omitted or wanted == has:
            continue
        if field in fixed:
            notes.append(
                f"{flag} {wanted} is ignored: the cluster in the data directory keeps {flag} {has}; "
                f"change that while it runs, with: flashblocks scale {flag} {wanted}"
            )
        else:
            changes |= {field: wanted, **({"joining_groups": 0} if field == "groups" else {})}
            notes.append(f"the cluster in the data directory had {flag} {has}, and from now on has {flag} {wanted}")
    kept = msgspec.structs.replace(kept, **changes)
    needs_ingress = kept.rpc_nodes and not kept.ingresses and ("ingresses" in omitted or "rpc_nodes" in fixed)
    return msgspec.structs.replace(kept, ingresses=1) if needs_ingress else kept


def _infer_size(options: ClusterOptions, omitted: Collection[str], stored: StoredCluster) -> StoredSize | None:
    """Return the size of a directory of an earlier release, or None if no group has joined a Raft cluster in it."""
    if not stored.joined_groups:
        return None
    highest = max(stored.joined_groups) + 1
    # Several hosts have no record of the last start, and some may be missing, so a larger --groups may be right.
    groups = stored.last_groups or max(highest, options.groups)
    if 2 * len(stored.joined_groups.intersection(range(groups))) <= groups:  # that many never had a quorum
        groups = highest
    if groups > highest and not stored.last_groups and "groups" in omitted:
        raise OptionsError(
            f"an earlier release did not store the cluster's size, and the hosts have the data of {highest} groups; "
            f"pass --groups {highest} once, or --groups {groups} if hosts are missing"
        )
    edge = {field: stored.found.get(field, getattr(options, field)) for field in EDGE_FLAGS}
    ingresses = edge.pop("ingresses")
    return StoredSize(revision=0, size=ClusterSize(groups=groups, **edge), ingresses=ingresses)


def _with_kind(
    options: ClusterOptions, omitted: Collection[str], stored: StoredCluster, notes: list[str]
) -> ClusterOptions:
    """Keep a development chain one, and a pruned chain pruning. Any other chain may become either."""
    if stored.is_dev_chain:
        if options.keep_blocks and not options.rewindable:
            notes.append(
                "--keep-blocks is ignored: the data directory holds a development chain, which keeps all blocks"
            )
            options = msgspec.structs.replace(options, keep_blocks=0)
        if options.dev_access == "off":
            notes.append("--no-dev-methods: the development chain in the data directory runs as an ordinary one")
        elif "rewindable" in omitted:
            notes.append(
                "--dev is applied, because the genesis is that of a development chain; --dev=false turns it off"
            )
            return msgspec.structs.replace(options, rewindable=True)
        return options
    keep_blocks = (stored.keep_blocks or 0) if "keep_blocks" in omitted else options.keep_blocks
    if options.rewindable and (stored.is_pruned or (keep_blocks and "keep_blocks" in omitted)):
        raise OptionsError(
            "--dev needs every block, but the chain in the data directory is pruned; "
            "continue it without --dev, or start a development chain in another --data-dir"
        )
    if stored.block_time_s and options.rewindable:
        notes.append("--dev: the chain in the data directory is a development chain from now on")
    if stored.keep_blocks is None and stored.is_pruned and "keep_blocks" in omitted:
        notes.append(
            "the chain is pruned, but an earlier release did not store how many blocks it keeps; "
            "to go on pruning, start it once with: flashblocks up --keep-blocks N"
        )
    if keep_blocks and "keep_blocks" in omitted:
        notes.append(
            f"--keep-blocks {keep_blocks} is applied, as stored in the data directory; --keep-blocks 0 turns it off"
        )
    if stored.keep_blocks is not None and keep_blocks != stored.keep_blocks:
        notes.append(
            f"the chain had --keep-blocks {stored.keep_blocks}, and from now on has --keep-blocks {keep_blocks}"
        )
    return msgspec.structs.replace(options, keep_blocks=keep_blocks)


def undo_first_start(data_dir: Path, paths_before: Collection[Path]) -> None:
    """Remove what a failed first start has added to *data_dir*, except its logs.

    Nothing is removed if a client has stored a block, or another cluster is using the directory.

    Args:
        paths_before: The entries and the `own_paths` of *data_dir* before the start.
    """
    with suppress(DirectoryInUse, OptionsError), ExitStack() as stack:
        if (lock := lock_data_directory(data_dir)) is not None:
            stack.callback(os.close, lock)
        if all(map(_ends_with_genesis, data_dir.glob(f"*/*/chain/{SEGMENT_PATTERN}"))):
            remove_added_paths(data_dir, paths_before)


def _ends_with_genesis(block_log: Path) -> bool:
    """Return whether a block log has no record after its first, which is the genesis block."""
    with block_log.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        frame = read_frame(file.fileno(), len(SEGMENT_MAGIC), size)
    return size <= len(SEGMENT_MAGIC) or (frame is not None and frame[2] == size)
