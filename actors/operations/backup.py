"""Back up a running chain: copy a follower's store and the files that define the chain, and verify the copy."""

import asyncio
import hashlib
import shutil
import tempfile
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from flashblocks.actors.cluster.client import EXECUTION_CLIENTS, POLL_S
from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.generated_accounts import ACCOUNTS_FILE
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, RAFT_PASSWORD_FILE
from flashblocks.actors.cluster.size import SIZE_FILE
from flashblocks.actors.cluster.status import NO_STATUS
from flashblocks.actors.cluster.storage.data_directory import BACKUP_MANIFEST_FILE
from flashblocks.actors.component.chain_files import CHAIN_FILE, FORK_FILE
from flashblocks.actors.component.restored_data import EXECUTION_DATA, RESTORED_DIRECTORY
from flashblocks.actors.component.startup_progress import ProgressReporter
from flashblocks.actors.execution.store.chain_loader import CHAIN_DIRECTORY
from flashblocks.actors.external.programs import L1_CHAIN_FILE, ROLLUP_FILE
from flashblocks.actors.l1.storage import TRANSACTIONS_FILE
from flashblocks.actors.op_node.deposits import DEPOSITS_FILE, DROPPED_FILE
from flashblocks.actors.op_node.l1_checkpoints import CHECKPOINTS_FILE
from flashblocks.actors.operations.backup_files import (
    CHUNK_BYTES,
    FILES_DIRECTORY,
    BackupManifest,
    BackupSummary,
    FileDigest,
    NewDirectory,
)
from flashblocks.actors.operations.backup_source import IDLE_S_MAX, Chunk
from flashblocks.actors.operations.cluster import ManagedCluster
from flashblocks.actors.operations.health import group_problem
from flashblocks.conductor.lag import BlockStatus
from flashblocks.execution.chain.database import DATABASE_FILE
from flashblocks.execution.chain.store import SYNC_MARK_FILE, Progress, StoreError
from flashblocks.execution.chain.verification import VerifiedStore, verify_store
from flashblocks.wire.files import FileError, read_json
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.mappings import lacks_shared_mappings

CHAIN_FILES = (GENESIS_FILE, CHAIN_FILE, ROLLUP_FILE, L1_CHAIN_FILE)
CHAIN_SECRETS = (FORK_FILE, ACCOUNTS_FILE)  # a fork's URLs and the generated keys, which a restore cannot replace
CLUSTER_SECRETS = (JWT_FILE, RAFT_PASSWORD_FILE)
OP_NODE_FILES = (DEPOSITS_FILE, DROPPED_FILE, CHECKPOINTS_FILE)
STORE_DIRECTORY = f"{RESTORED_DIRECTORY}/{EXECUTION_DATA}/{CHAIN_DIRECTORY}"
CATCH_UP_S_MAX = 5.0
STOP_S_MAX = 2.0


class Source(NamedTuple):
    """An execution client that a backup can be taken from."""

    group: Group
    client: str
    is_healthy: bool
    has_history: bool
    """False while the client is downloading old blocks that its peers have."""
    is_follower: bool
    number: int

    @property
    def name(self) -> str:
        """The client's actor name, which is also its path in the data directory."""
        return f"{self.group.name}/{self.client}"


async def back_up(cluster: ManagedCluster, destination: Path, *, include_secrets: bool = False) -> dict[str, Any]:
    """Write a verified backup to a new or empty directory, and return its summary.

    If a client's copy fails, is damaged or is not on the committed chain, the next group is tried.

    Raises:
        ClusterError: If there is no backup. Nothing is left in the directory.
    """
    directory = NewDirectory(destination)
    failure = "no built-in execution client responds; see `flashblocks status`"
    try:
        try:
            for source in await find_sources(cluster):
                directory.begin()
                try:
                    manifest = await _back_up_from(cluster, source, directory, include_secrets)
                except (ClusterError, StoreError, FileError) as error:
                    failure = f"the copy from {source.name} failed: {error}"
                    cluster.progress(failure)
                    continue
                directory.append(BACKUP_MANIFEST_FILE, msgspec.json.format(msgspec.json.encode(manifest)) + b"\n")
                directory.finish()
                size_bytes = sum(each.size_bytes for each in manifest.files.values())
                return {"path": str(directory.path), **msgspec.to_builtins(manifest.summary), "size_bytes": size_bytes}
            raise ClusterError(failure)
        finally:
            directory.discard()
    except OSError as error:
        raise ClusterError(f"cannot write the backup to {destination}: {error.strerror}") from None


async def find_sources(cluster: ManagedCluster) -> list[Source]:
    """Return a client of each group that has one, best first: healthy followers, the leader, then the most recent.

    A healthy client that lacks old blocks comes after the healthy ones that have them.
    """

    async def inspect(group: Group) -> Source | None:
        conductor = await cluster.conductor_status(group) or NO_STATUS
        for client in EXECUTION_CLIENTS:
            status = await cluster.status(group.actors[client].rpc)
            if status is not None and not status.is_external:  # an external binary has another kind of store
                is_healthy = not await group_problem(cluster, group.name)
                has_history = not status.missing_history_blocks
                return Source(group, client, is_healthy, has_history, conductor.role == "follower", status.number or 0)
        return None

    found = [source for source in await asyncio.gather(*map(inspect, cluster.groups())) if source is not None]
    newest = max((source.number for source in found if source.is_healthy), default=0)
    found.sort(
        key=lambda each: (each.is_healthy, each.has_history, each.is_healthy and each.is_follower, each.number),
        reverse=True,
    )
    with suppress(TimeoutError):  # for example after a rewind; the result says which block is the last
        async with asyncio.timeout(CATCH_UP_S_MAX):
            url = found[0].group.actors[found[0].client].rpc if found else ""
            while url and (await cluster.head(url) or 0) < newest:  # noqa: ASYNC110 – another process
                await asyncio.sleep(POLL_S)
    return found


async def _back_up_from(
    cluster: ManagedCluster, source: Source, directory: NewDirectory, include_secrets: bool
) -> BackupManifest:
    remark = "" if source.is_healthy and source.is_follower else ", because no healthy follower is available"
    cluster.progress(f"copying from {source.name}{remark}")
    progress = ProgressReporter(lambda report: cluster.progress(f"{report.task}, {report.percent} %"))
    names = {name: name for name in (*CHAIN_FILES, *CHAIN_SECRETS, *(CLUSTER_SECRETS if include_secrets else ()))}
    names |= {f"{source.group.name}/op-node/{name}": f"{RESTORED_DIRECTORY}/op-node/{name}" for name in OP_NODE_FILES}
    names[SIZE_FILE] = f"{RESTORED_DIRECTORY}/{SIZE_FILE}"  # for its options; a restored cluster may have any size
    host = source.group.actors[source.client].host
    await _copy(cluster, host, f"{source.name}/{CHAIN_DIRECTORY}", names, directory, progress)
    for l1 in (each for each in cluster.endpoints().others if each.name == "l1"):  # later, so it has every origin
        names = {f"l1/l1/{TRANSACTIONS_FILE}": f"{RESTORED_DIRECTORY}/l1/{TRANSACTIONS_FILE}"}
        await _copy(cluster, l1.host, "", names, directory, progress)
    cluster.progress("verifying the copy")
    manifest = await _run_interruptibly(partial(_verify, directory.path / FILES_DIRECTORY, source.name), progress)
    await _check_committed(cluster, manifest.summary)
    return manifest


async def _check_committed(cluster: ManagedCluster, copy: BackupSummary) -> None:
    """Raise `ClusterError` if the copy's last block may be on a discarded branch."""
    reference = await cluster.best_informed_conductor()
    if reference is None:
        raise ClusterError("no conductor responds, so it cannot be compared with the committed chain; start one")
    status = await cluster.block_status(reference, copy.number, copy.hash)
    if status is BlockStatus.NOT_COMMITTED:
        raise ClusterError(f"its block {copy.number} is not on the committed chain; try again once it is in sync")
    # Without a quorum, a restarted conductor does not know that its newest entries are committed.
    if status is BlockStatus.UNKNOWN and reference[1].rewind_count != 0:
        raise ClusterError(
            f"no conductor can confirm that its block {copy.number} is committed; see `flashblocks status`"
        )


async def _copy(
    cluster: ManagedCluster,
    host: str,
    store: str,
    names: Mapping[str, str],
    directory: NewDirectory,
    progress: Progress,
) -> None:
    """Copy a store and other files from a host. `names` maps their paths there to those in the backup."""
    done = 0
    try:
        await cluster.ask_host(host, "start-copy", copy=directory.owner, store=store, names=list(names))
        while encoded := await cluster.ask_host(host, "read-copy", IDLE_S_MAX, copy=directory.owner):
            chunk = msgspec.msgpack.decode(encoded, type=Chunk)
            name = names.get(chunk.name) or f"{STORE_DIRECTORY}/{Path(chunk.name).name}"
            directory.append(f"{FILES_DIRECTORY}/{name}", chunk.content)
            done += len(chunk.content)
            progress("copying", done, chunk.total_bytes)
    except BaseException:
        with suppress(ClusterError):  # the reader then exits by itself
            await cluster.ask_host(host, "stop-copy", STOP_S_MAX)
        raise


def _verify(files: Path, source: str, progress: Progress) -> BackupManifest:
    verify = _verify_on_local_disk if lacks_shared_mappings(files) else verify_store
    store = verify(files / STORE_DIRECTORY, progress)
    for path in (files / STORE_DIRECTORY).glob("*[lL][oO][cC][kK]"):
        path.unlink()
    (files / STORE_DIRECTORY / SYNC_MARK_FILE).unlink(missing_ok=True)
    if missing := [name for name in (GENESIS_FILE, CHAIN_FILE) if not (files / name).exists()]:
        raise ClusterError(f"its data directory has no {missing[0]}")
    chain = read_json(files / CHAIN_FILE)
    if chain["genesis_hash"] != data(store.genesis.hash):
        raise ClusterError(f"its store does not belong to the chain in {CHAIN_FILE}")
    summary = BackupSummary(
        chain_id=chain["chain_id"],
        number=store.head.number,
        hash=data(store.head.hash),
        timestamp=store.head.timestamp,
        earliest=store.earliest,
        pruned=store.earliest > store.genesis.number,
        archive=store.is_archive,
        source=source,
        secrets=tuple(name for name in (*CLUSTER_SECRETS, *CHAIN_SECRETS) if (files / name).exists()),
    )
    paths = sorted(path for path in files.rglob("*") if path.is_file())
    digests = {str(path.relative_to(files)): _digest(path, progress) for path in paths}
    return BackupManifest(summary=summary, files=digests).with_checksum()


def _verify_on_local_disk(store: Path, progress: Progress) -> VerifiedStore:
    """Verify a store whose database cannot be opened where it is, through a copy in the temporary directory."""
    with tempfile.TemporaryDirectory() as temporary:
        database = Path(temporary, DATABASE_FILE)
        try:
            shutil.copyfile(store / DATABASE_FILE, database)
        except OSError as error:
            raise OSError(
                error.errno,
                "its file system does not support shared memory mappings, and the database cannot be verified in "
                f"{database.parents[1]} instead ({error.strerror}); set TMPDIR to a local directory with enough space",
            ) from error
        verified = verify_store(store, progress, database)
        shutil.copyfile(database, store / DATABASE_FILE)  # the verification may have written to it
    return verified


def _digest(path: Path, progress: Progress) -> FileDigest:
    size_bytes = path.stat().st_size
    digest = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            digest.update(chunk)
            progress(f"hashing {path.name}", file.tell(), size_bytes)
    return FileDigest(size_bytes, digest.hexdigest())


async def _run_interruptibly(work: Callable[[Progress], BackupManifest], progress: Progress) -> BackupManifest:
    """Run `work` in a thread. If this task is cancelled, the thread's next progress report ends it."""
    cancelled = threading.Event()

    def report(task: str, done: int, total: int) -> None:
        if cancelled.is_set():
            raise ClusterError("interrupted")
        progress(task, done, total)

    running = asyncio.ensure_future(asyncio.to_thread(work, report))
    try:
        return await asyncio.shield(running)
    finally:
        cancelled.set()
        await asyncio.gather(running, return_exceptions=True)
