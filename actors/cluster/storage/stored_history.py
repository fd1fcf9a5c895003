"""The check with which ``flashblocks up`` refuses to replace sealed blocks. Only `announce_override` writes.

`recoverable` has the rules. The Raft logs can be large, so they are replayed only if the other directories leave a
doubt.
"""

import struct
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.plan import GENESIS_FILE, ClusterOptions, OptionsError
from flashblocks.actors.cluster.storage.recoverable import (
    Blocks,
    GroupData,
    RaftLog,
    Shortfall,
    find_gap,
    find_lost_quorum,
    find_outvoting,
    find_override,
    find_shortfall,
)
from flashblocks.actors.cluster.storage.stored_cluster import REJOINING_MARKER
from flashblocks.actors.component.chain_files import read_cluster_identity, read_genesis_hash, read_genesis_number
from flashblocks.actors.component.override_file import OVERRIDE_FILE, StoredOverride, read_override, write_override
from flashblocks.actors.component.restored_data import EXECUTION_DATA, RESTORED_DIRECTORY, read_restored_head
from flashblocks.execution.chain.store import StoreError, read_frame
from flashblocks.execution.chain.stored_head import read_stored_head
from flashblocks.wire.chain_identity import IDENTITY_FILE, ChainIdentity, read_directory_identity

RUNBOOK = "docs/runbooks/host-failure.md#when-up-refuses-to-start"
RAFT_DIRECTORIES = "sequencer-[0-9]/conductor/raft"
THIS_MACHINE = ""
LINEAGE_FILE = "lineage.json"  # of the rpc-node, which the cluster code does not import
SEALED_JOURNALS = "sealed/*/outbox.log"  # of the ingress, likewise
SEALED_NUMBER = struct.Struct(">d")  # the start of each record


class _StoredLineage(msgspec.Struct):
    rewind_epoch: int = 0
    log_end: int = 0


class StoredHistory(msgspec.Struct, frozen=True, kw_only=True):
    """What one data directory shows of the chain. The defaults describe an empty directory.

    Attributes:
        start: The number of the block on which an empty Raft log begins: the genesis, or a backup's last block.
        initial: What an execution client without a store starts with.
        stores: By the component's directory, such as ``rpc-0/rpc-node``.
        groups: Whether the conductor has joined Raft, for each group that has a component's directory.
        logs: By group. It is empty unless the logs were replayed.
        overrides: The epoch of each group that has recorded an override of its own.
    """

    chain: ChainIdentity = ChainIdentity()
    start: int = 0
    initial: Blocks = Blocks("", 0)
    stores: dict[str, Blocks] = {}
    groups: dict[str, bool] = {}
    logs: dict[str, RaftLog] = {}
    overrides: dict[str, int] = {}


HistoryReader = Callable[[bool], Mapping[str, StoredHistory | None]]
"""Returns the result of `read_stored_history` on each host that responds, given whether to replay the logs."""
OverrideHandler = Callable[[StoredOverride], None]
"""Gets the override whose blocks the start must keep. `announce_override` must then run on every group's host."""


def read_stored_history(data_dir: Path, with_logs: bool) -> StoredHistory | None:
    """Read *data_dir*. Return None if it has data of a newer release or of another chain, which later checks report."""
    chain = read_cluster_identity(data_dir)
    run = msgspec.structs.replace(chain, genesis_hash="")  # a Raft log may begin at a later block
    markers = [*data_dir.glob(f"*/*/{IDENTITY_FILE}"), *data_dir.glob(f"*/conductor/raft/{IDENTITY_FILE}")]
    if any(read_directory_identity(each.parent).conflicts_with(run) for each in markers):
        return None
    genesis_path = str(data_dir / GENESIS_FILE)
    groups = {path.parent for path in data_dir.glob("sequencer-[0-9]/*/*")}
    try:
        genesis = read_genesis_number(genesis_path)
        restored = read_restored_head(genesis_path)
        stores = _read_stores(data_dir)
        logs = _read_logs(data_dir) if with_logs else {}
    except StoreError, ValueError:
        return None
    return StoredHistory(
        chain=chain,
        start=genesis if restored is None else restored[0],
        initial=stores.pop(f"{RESTORED_DIRECTORY}/{EXECUTION_DATA}", Blocks("", genesis)),
        stores=stores,
        groups={each.parent.name: _has_joined(each.parent) for each in groups},
        logs=logs,
        overrides={
            override.node: override.epoch
            for each in data_dir.glob(RAFT_DIRECTORIES)
            if (override := read_override(each)) is not None and override.node == each.parents[1].name
        },
    )


def announce_override(data_dir: Path, override: StoredOverride) -> None:
    """Make the conductors in *data_dir* wait for the standalone group at their next start."""
    for directory in data_dir.glob(RAFT_DIRECTORIES):
        write_override(directory, override)


def _has_joined(group: Path) -> bool:
    return any(group.glob("conductor/raft/log-*")) and not (group / REJOINING_MARKER).exists()


def _read_stores(data_dir: Path) -> dict[str, Blocks]:
    found = []
    for directory in sorted(data_dir.glob("*/*/chain")):
        if (head := read_stored_head(directory)) is not None:
            name = str(directory.parent.relative_to(data_dir))
            found.append(Blocks(name, head.number, _read_rewind_epoch(directory.parent, head.log_end)))
    for directory in sorted(data_dir.glob("ingress-[0-9]/ingress")):
        if number := max(map(_read_newest_sealed_number, directory.glob(SEALED_JOURNALS)), default=0):
            found.append(Blocks(str(directory.relative_to(data_dir)), number))
    return {each.directory: each for each in found}


def _read_rewind_epoch(directory: Path, log_end: int) -> int:
    with suppress(OSError, ValueError):
        lineage = msgspec.json.decode((directory / LINEAGE_FILE).read_bytes(), type=_StoredLineage)
        return lineage.rewind_epoch if lineage.log_end <= log_end else 0
    return 0


def _read_newest_sealed_number(journal: Path) -> int:
    number = offset = 0
    size = journal.stat().st_size
    with journal.open("rb") as file:
        while (frame := read_frame(file.fileno(), offset, size)) is not None:
            _, payload, offset = frame
            number = int(SEALED_NUMBER.unpack_from(payload)[0])
    return number


def _read_logs(data_dir: Path) -> dict[str, RaftLog]:
    """Replay each group's log. Raise ValueError if that is impossible although the log may be intact."""
    genesis_path = str(data_dir / GENESIS_FILE)
    logs = {}
    for directory in data_dir.glob(RAFT_DIRECTORIES):
        from flashblocks.raft.journal import NewerFormat
        from flashblocks.raft.stored_log import read_configuration, replay_log
        from flashblocks.replicated_state.state_machine import StateMachine

        genesis = read_genesis_number(genesis_path), read_genesis_hash("", genesis_path)
        try:
            state = replay_log(directory, StateMachine(*genesis, read_restored_head(genesis_path)))
        except NewerFormat as error:
            raise ValueError(str(error)) from error
        if state is not None:
            group = directory.parents[1]
            configuration = read_configuration(directory)
            logs[group.name] = RaftLog(
                head=state.head_number,
                earliest=state.head_number + 1 - len(state.sealed_blocks),
                rewind_epoch=state.rewinds[-1].epoch if state.rewinds else 0,
                epoch=state.epoch,
                owner=state.owner,
                has_open_block=state.open_block is not None,
                is_rejoining=not _has_joined(group),
                version=configuration.version,
                voters=configuration.voters,
            )
    return logs


def check_local_history(
    options: ClusterOptions, data_dir: Path, on_override: OverrideHandler = lambda _: None
) -> list[str]:
    """Run `check_history` for a cluster on this machine."""
    hosts = [THIS_MACHINE] * options.groups
    return check_history(
        options, hosts, lambda with_logs: {THIS_MACHINE: read_stored_history(data_dir, with_logs)}, on_override
    )


def check_history(
    options: ClusterOptions,
    group_hosts: Sequence[str],
    read: HistoryReader,
    on_override: OverrideHandler = lambda _: None,
) -> list[str]:
    """Check that a start with each group on its host replaces no sealed block, and return notes for the operator.

    Raises:
        OptionsError: If a directory shows blocks that the groups cannot recover.
    """
    for with_logs in (False, True):
        found = read(with_logs)
        if silent := sorted(set(group_hosts) - found.keys()):
            return [f"the blocks on {', '.join(silent)} could not be read, so `up` has not compared the hosts' chains"]
        hosts = _hosts_of_one_chain(found, group_hosts)
        if not hosts:
            return []
        groups, others = _assign_directories(options, group_hosts, hosts)
        recorded = [StoredOverride(each.name, each.override_epoch) for each in groups if each.override_epoch]
        if _has_external_data(options, hosts):
            if len(recorded) == 1:
                on_override(recorded[0])
            return []
        furthest = max(store.head for each in hosts.values() for store in (each.initial, *each.stores.values()))
        have_joined = all(hosts[host].groups.get(each.name) for each, host in zip(groups, group_hosts, strict=True))
        are_stored = all(each.fallback.directory and each.fallback.head == furthest for each in groups)
        if have_joined and are_stored and not recorded:
            return []
    shortfall = find_shortfall(groups, others, max(each.start for each in hosts.values()))
    if shortfall is None and not options.seats:  # upstream's programs may have the blocks, or derive them from L1
        shortfall = find_gap(groups, others)
    if shortfall is not None:
        raise OptionsError(_describe(shortfall))
    notes = []
    if lost := find_lost_quorum(groups):
        notes.append(
            f"{', '.join(lost)} lost their Raft logs, and the other groups are no quorum; bring those directories "
            f"back, restore a backup, override the leader, or rebuild the groups ({RUNBOOK})"
        )
    elif (standalone := find_override(groups)) is not None:
        notes.append(_check_override(standalone, groups, group_hosts, on_override))
    return notes


def _check_override(
    standalone: GroupData, groups: Sequence[GroupData], group_hosts: Sequence[str], on_override: OverrideHandler
) -> str:
    """Return what becomes of an override's blocks. Raise `OptionsError` if the chain would lose its newest ones."""
    assert standalone.log is not None
    name = standalone.name
    built = f"{name} has built blocks {standalone.log.head + 1} to {standalone.fallback.head} under a leader override"
    outvoting = find_outvoting(standalone, groups)
    if not outvoting:
        on_override(StoredOverride(name, standalone.override_epoch or max(standalone.log.epoch, 1)))
        return f"{built}; the quorum now commits them, but the block that was open at the stop is lost"
    names = ", ".join(each.name for each in outvoting)
    if any(each.log is not None and each.log.head + 1 >= standalone.fallback.head for each in outvoting):
        return f"{built}, but {names} continued the chain with other blocks, which replace them"
    host = group_hosts[groups.index(standalone)]
    place = f"the data directory on {host}" if host else "the data directory"
    raise OptionsError(
        f"{built}, and a quorum would replace them, because its Raft log lacks entries of {names}. Nothing was "
        f"changed. To keep these blocks, rebuild the groups from {standalone.fallback.directory} ({RUNBOOK}). To give "
        f"them up, delete {name}/conductor/raft/{OVERRIDE_FILE} in {place}, and run `up` again"
    )


def _hosts_of_one_chain(
    found: Mapping[str, StoredHistory | None], group_hosts: Sequence[str]
) -> dict[str, StoredHistory]:
    """Return the hosts whose data counts, or none if it is unclear which chain starts. A later check reports that."""
    hosts = {host: each for host, each in found.items() if each is not None}
    if not hosts.keys() >= set(group_hosts):
        return {}
    chains = {hosts[host].chain for host in group_hosts if hosts[host].chain}
    chains = chains or {each.chain for each in hosts.values() if each.chain}
    if len(chains) > 1:
        return {}
    return {host: each for host, each in hosts.items() if not each.chain or each.chain in chains}


def _has_external_data(options: ClusterOptions, hosts: Mapping[str, StoredHistory]) -> bool:
    """Return whether an external binary may have the log or the blocks, in its own format or at a place of its own."""
    specs = [spec for component in ("conductor", "fallback-el") for spec in options.seats.get(component, ())]
    has_directory = any(each.groups for each in hosts.values())
    return any(has_directory or "http://" in spec or "{" in spec for spec in specs)


def _assign_directories(
    options: ClusterOptions, group_hosts: Sequence[str], hosts: Mapping[str, StoredHistory]
) -> tuple[list[GroupData], list[Blocks]]:
    """Return what each group finds on its host, and all other directories."""
    stores = {
        (host, name): msgspec.structs.replace(each, directory=f"{name} on {host}") if host else each
        for host, history in hosts.items()
        for name, each in history.stores.items()
    }
    groups = []
    for index, host in enumerate(group_hosts):
        name = f"sequencer-{index}"
        initial = msgspec.structs.replace(hosts[host].initial, directory="")
        fallback, builder = (stores.pop((host, f"{name}/{each}"), initial) for each in ("fallback-el", "builder"))
        is_voter = index < options.groups - options.joining_groups
        override_epoch = hosts[host].overrides.get(name, 0)
        groups.append(GroupData(name, fallback, builder, hosts[host].logs.get(name), is_voter, override_epoch))
    return groups, list(stores.values())


def _describe(shortfall: Shortfall) -> str:
    shown = shortfall.shown
    return (
        f"{shown.directory} shows that the chain ran to block {shown.head}, but the groups can recover it only to "
        f"block {shortfall.recoverable}: {shortfall.cause}. Nothing was changed. Bring back the groups' directories or "
        "their hosts, continue from a backup with `flashblocks restore`, rebuild the groups from a directory that has "
        f"every block ({RUNBOOK}), or start a new chain in another --data-dir"
    )
