"""Deploys a multi-host cluster: connects to Ray, places the components, starts the controller, and exits.

    python -m flashblocks.actors.hosts.join NAME

`actors/hosts/start.py` runs this program. It writes progress events to ``progress.jsonl`` in the run directory, along
with ``state.json`` and finally ``endpoints.json``. It leaves no process running on the local machine.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from typing import Any

import msgspec

from flashblocks.actors.cluster.placement import (
    Host,
    PlacementError,
    describe_missing_hosts,
    place_components,
    read_hosts,
    resize_placement,
)
from flashblocks.actors.cluster.plan import JWT_FILE, OptionsError
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import StoredSize
from flashblocks.actors.cluster.storage.stored_cluster import NOTE_EVENT, StoredCluster, merge_hosts, reconcile
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.spec import REQUEST_FILE, SEED_FILES_DIRECTORY, SPEC_FILE, ClusterSpec, JoinRequest
from flashblocks.wire.durable import write_file

HOSTS_POLL_S = 1.0
CONTROLLER_SILENT_S_MAX = 120.0
SECRET_S_MAX = 10.0
STORED_SIZE_S_MAX = 60.0


class AlreadyDeployed(Exception):
    """Ray already has actors of a cluster with this name."""


def wait_for_hosts(request: JoinRequest, progress: ProgressWriter) -> list[Host]:
    """Wait until Ray has all required hosts or `request.wait_s` has passed, and return its hosts."""
    deadline = time.monotonic() + request.wait_s
    reported = ""
    while True:
        hosts = read_hosts(ray_cluster.nodes())
        lacking = describe_missing_hosts(hosts, groups=request.options.groups)
        if not lacking or time.monotonic() >= deadline:
            return hosts
        if lacking != reported:
            reported = lacking
            progress.emit("waiting", lacking=lacking)
        time.sleep(HOSTS_POLL_S)


def find_stored_cluster(request: JoinRequest, hosts: Sequence[Host]) -> StoredCluster:
    """Return what the hosts' data directories say about the cluster."""
    addresses = [] if request.temporary_data else [host.address for host in hosts if host.sequencer or host.edge]
    is_dev = request.options.rewindable
    return merge_hosts(ray_cluster.read_stored_clusters(addresses, request.data_dir, is_dev, STORED_SIZE_S_MAX))


def build_spec(
    request: JoinRequest, directory: RunDirectory, hosts: Sequence[Host], stored: StoredSize | None = None
) -> ClusterSpec:
    """Build the cluster spec for *request* on *hosts*. Raise `PlacementError` if they cannot run it.

    A cluster keeps its *stored* placement if Ray has all its hosts.
    """
    options = request.options
    if stored and stored.placement and set(stored.placement.hosts()) <= {host.address for host in hosts}:
        placement = resize_placement(stored.placement, hosts, **options.counts)
    else:
        placement = place_components(hosts, **options.counts)
    spec = ClusterSpec(
        marker=request.marker,
        options=options,
        placement=placement,
        port_offset=request.port_offset,
        run_dir=str(directory.path),
        data_dir=request.data_dir,
        temporary_data=request.temporary_data,
        ray_address=ray_cluster.gcs_address(),
        command_at=request.command_at,
        otlp_url=request.otlp_url,
        replaced_hosts={},
    )
    sequencers = [] if request.temporary_data else [host.address for host in hosts if host.sequencer]
    names_by_host = ray_cluster.list_data_directories(sequencers, request.data_dir, STORED_SIZE_S_MAX)
    return spec.with_groups_at_their_data(hosts, stored.placement if stored else None, names_by_host)


def join(request: JoinRequest, directory: RunDirectory, progress: ProgressWriter) -> bool:
    """Deploy the cluster and return whether all components are serving."""
    if ray_cluster.named_actors(request.options.name):
        raise AlreadyDeployed(
            f"this Ray cluster already has actors of a cluster named {request.options.name!r}; "
            f"stop it with: flashblocks down --name {request.options.name} --address {request.address}"
        )
    hosts = wait_for_hosts(request, progress)
    stored = find_stored_cluster(request, hosts)
    options, notes = reconcile(request.options, request.omitted, stored)
    for note in notes:
        progress.emit(NOTE_EVENT, text=note)
    needs_more_hosts = options.groups > request.options.groups
    request = msgspec.structs.replace(request, options=options)
    if needs_more_hosts:
        hosts = wait_for_hosts(request, progress)
    spec = build_spec(request, directory, hosts, stored.size)
    placement = spec.placement
    progress.emit("placed", hosts=list(placement.hosts()), remarks=list(placement.remarks))
    write_file(directory.path / SPEC_FILE, msgspec.json.encode(spec), private=True)
    write_file(directory.state, msgspec.json.encode(spec.run_state()), durable=False)
    seed_files = {path.name: path.read_text() for path in (directory.path / SEED_FILES_DIRECTORY).glob("*")}
    controller = ray_cluster.ClusterActors(spec).ensure_controller(seed_files)
    return forward_controller_events(controller, spec, directory, progress)


def fetch_jwt_secret(spec: ClusterSpec, directory: RunDirectory) -> None:
    """Copy the JWT secret from a host into the run directory, where admin commands look for it."""
    cluster = ray_cluster.ClusterActors(spec)
    agents = {address: cluster.ensure_agent(address) for address in spec.placement.hosts()}
    files_by_host = ray_cluster.call_all(agents, "fetch", timeout_s=SECRET_S_MAX)
    secret = next((files[JWT_FILE] for files in files_by_host.values() if JWT_FILE in files), None)
    if secret is not None:
        write_file(directory.path / JWT_FILE, secret, private=True)


def forward_controller_events(
    controller: Any, spec: ClusterSpec, directory: RunDirectory, progress: ProgressWriter
) -> bool:
    """Copy the controller's events to *progress* until startup finishes, and return whether it succeeded.

    Raises:
        TimeoutError: If the controller does not respond for `CONTROLLER_SILENT_S_MAX`.
    """
    for status, events in ray_cluster.poll_controller(controller, spec.version, CONTROLLER_SILENT_S_MAX):
        for event in events:
            if event["event"] == "ready":
                write_file(directory.endpoints, status["endpoints"].encode(), private=True, durable=False)
                fetch_jwt_secret(spec, directory)
            progress.forward(event)
            if event["event"] in ("ready", "failed"):
                return bool(event["event"] == "ready")
    raise TimeoutError(f"the cluster controller did not respond for {CONTROLLER_SILENT_S_MAX:.0f} s")


def main(arguments: list[str]) -> int:
    """Deploy the cluster named by the first argument and return the exit status."""
    directory = RunDirectory(arguments[0])
    request = msgspec.json.decode((directory.path / REQUEST_FILE).read_bytes(), type=JoinRequest)
    progress = ProgressWriter(directory.progress, request.command_at)
    try:
        progress.emit("joining", address=request.address)
        with ray_cluster.connect(request.address, request.options.name):
            return 0 if join(request, directory, progress) else 1
    except (AlreadyDeployed, OptionsError, PlacementError) as error:
        progress.emit("failed", error=str(error))
        return 1
    except Exception as error:
        progress.emit("failed", error=f"{type(error).__name__}: {error}")
        raise


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
