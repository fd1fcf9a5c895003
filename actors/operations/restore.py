"""Restore a backup into a new data directory, on this machine or on every host of a Ray cluster."""

import os
import secrets
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import orjson

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.event_files import create_event_tracer
from flashblocks.actors.cluster.placement import read_hosts
from flashblocks.actors.cluster.plan import RAFT_PASSWORD_FILE, ClusterOptions
from flashblocks.actors.component.chain_files import CHAIN_FILE, FORK_FILE, RUN_ID_BYTES, derive_run_id
from flashblocks.actors.component.restored_data import RestorePoint
from flashblocks.actors.component.startup_progress import ProgressReporter
from flashblocks.actors.fork.reader import ForkFile
from flashblocks.actors.fork.store import PACE_FILE, default_directory
from flashblocks.actors.hosts.start import MissingRayToken, checked_driver_environment
from flashblocks.actors.operations import backup_files
from flashblocks.tracing.context import set_run_name
from flashblocks.tracing.events import CLUSTER, Event, Kind, record_event
from flashblocks.wire.mappings import NO_SHARED_MAPPINGS, lacks_shared_mappings

HOST_CALL_S_MAX = 300.0  # long enough to flush a large chain to disk


class Hosts(NamedTuple):
    """The hosts to restore on. `call(addresses, function, *arguments)` runs a function on some of them."""

    addresses: list[str]
    sequencers: list[str]
    call: Callable[..., None]


THIS_MACHINE = Hosts([], [], lambda addresses, function, *arguments: function(*arguments))


def restore(backup: Path, data_dir: Path, ray_address: str | None, progress: Callable[[str], None]) -> dict[str, Any]:
    """Write a data directory from which `up` continues the backup's chain, and return the backup's summary.

    Raises:
        ClusterError: If the backup is damaged, or a directory is not empty or cannot be written. Nothing is left in it.
    """
    started_at = time.time()
    directory = backup_files.NewDirectory(data_dir.absolute())
    try:
        manifest = backup_files.read_manifest(backup)
        if directory.path.resolve().is_relative_to(backup.resolve()):
            raise ClusterError(f"{data_dir} is inside the backup; choose another directory")
        chain = _restored_chain(_read_file(backup, manifest, CHAIN_FILE), manifest.summary)
        replaced = {CHAIN_FILE: orjson.dumps(chain, option=orjson.OPT_INDENT_2)}
        if FORK_FILE in manifest.files:
            replaced[FORK_FILE] = _with_local_cache(_read_file(backup, manifest, FORK_FILE))
        with _connect(ray_address) as hosts:
            progress(f"restoring block {manifest.summary.number} to {directory.path}")
            # Hosts may share the directory, so only one at a time creates or deletes its marker.
            turns = [[address] for address in hosts.addresses] or [[]]
            try:
                for host in turns:
                    hosts.call(host, directory.begin)
                hosts.call(hosts.addresses, _check_file_system, directory.path)
                _copy_files(backup, manifest, replaced, directory, hosts, progress)
                event = Event(Kind.OPERATOR, CLUSTER, started_at, time.time(), "restore")
                for name, content in _export(event, derive_run_id(chain)).items():
                    hosts.call(turns[0], directory.write, name, 0, content)
                hosts.call(hosts.addresses, directory.flush)
                for host in turns:
                    hosts.call(host, directory.remove_marker)
            except BaseException:
                for host in turns:
                    with suppress(ClusterError, OSError):  # the next attempt empties the directory
                        hosts.call(host, directory.discard)
                raise
    except OSError as error:
        raise ClusterError(f"{error.filename or data_dir}: {error.strerror}") from None
    summary = msgspec.to_builtins(manifest.summary)
    return {"data_dir": str(directory.path), "hosts": hosts.addresses, **summary, "block_time_s": chain["block_time_s"]}


def _check_file_system(data_dir: Path) -> None:
    if lacks_shared_mappings(data_dir):
        raise ClusterError(f"--data-dir {data_dir}: {NO_SHARED_MAPPINGS}")


def _copy_files(
    backup: Path,
    manifest: backup_files.BackupManifest,
    replaced: dict[str, bytes],
    directory: backup_files.NewDirectory,
    hosts: Hosts,
    progress: Callable[[str], None],
) -> None:
    report = ProgressReporter(lambda report: progress(f"{report.task}, {report.percent} %"))
    total = sum(each.size_bytes for each in manifest.files.values())
    done = 0
    for name, digest in manifest.files.items():
        addresses = hosts.sequencers if name == RAFT_PASSWORD_FILE else hosts.addresses
        offset = 0
        for chunk in [replaced[name]] if name in replaced else backup_files.read_verified(backup, name, digest):
            hosts.call(addresses, directory.write, name, offset, chunk)
            offset += len(chunk)
            done += len(chunk)
            report("verifying and copying", done, total)


def _export(event: Event, run_id: bytes) -> dict[str, bytes]:
    """Return the files of a data directory that has only *event*. No cluster runs yet that could record it."""
    set_run_name(run_id)
    with suppress(OSError), tempfile.TemporaryDirectory() as root:
        with closing(create_event_tracer(Path(root))) as tracer:
            record_event(tracer, event)
        return {str(path.relative_to(root)): path.read_bytes() for path in Path(root).rglob("*.jsonl")}
    return {}


def _read_file(backup: Path, manifest: backup_files.BackupManifest, name: str) -> bytes:
    return b"".join(backup_files.read_verified(backup, name, manifest.files[name]))


def _restored_chain(content: bytes, summary: backup_files.BackupSummary) -> dict[str, Any]:
    """Return ``chain.json`` for the restored chain. Its new run id keeps it apart from the chain that was backed up."""
    archives_reindex = not summary.archive and not summary.pruned
    point = RestorePoint(summary.number, summary.hash, archives_reindex, epoch=int(time.time()))
    return {**orjson.loads(content), "run": secrets.token_hex(RUN_ID_BYTES), "restored": msgspec.to_builtins(point)}


def _with_local_cache(content: bytes) -> bytes:
    """Return ``fork.json`` with this user's cache directory, unless the original cache is on this machine."""
    file = msgspec.json.decode(content, type=ForkFile)
    if os.access(file.directory, os.W_OK):
        return content
    root = default_directory()
    directory = root.joinpath(*Path(file.directory).parts[-2:])
    return msgspec.json.encode(msgspec.structs.replace(file, directory=str(directory), pace_path=str(root / PACE_FILE)))


@contextmanager
def _connect(ray_address: str | None) -> Iterator[Hosts]:
    if ray_address is None:
        yield THIS_MACHINE
        return
    try:
        os.environ.update(checked_driver_environment())  # Ray reads it when it is imported
    except MissingRayToken as error:
        raise ClusterError(str(error)) from None
    from flashblocks.actors.hosts import ray_cluster

    try:
        with ray_cluster.connect(ray_address, ClusterOptions().name):
            hosts = [host for host in read_hosts(ray_cluster.nodes()) if host.sequencer or host.edge]
            sequencers = [host.address for host in hosts if host.sequencer]
            if not sequencers:
                raise ClusterError("this Ray cluster has no sequencer host yet; check `ray status`")
            call = partial(ray_cluster.run_on_hosts, timeout_s=HOST_CALL_S_MAX)
            yield Hosts([host.address for host in hosts], sequencers, call)
    except ConnectionError as error:
        raise ClusterError(f"cannot connect to Ray at {ray_address}: {error}") from None
