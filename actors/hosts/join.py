"""Deploys a multi-host cluster: connects to Ray, places the components, starts the controller, and exits.

    python -m flashblocks.actors.hosts.join NAME

`actors/hosts/start.py` runs this program. It writes progress events to ``progress.jsonl`` in the run directory, along
with ``state.json`` and finally ``endpoints.json``. It leaves no process running on the local machine.
"""

import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.jaeger import JAEGER, head_jaeger_ports, span_variables
from flashblocks.actors.cluster.placement import (
    LOOPBACK,
    Host,
    PlacementError,
    place_components,
    read_hosts,
    resize_placement,
)
from flashblocks.actors.cluster.plan import GENESIS_FILE, JWT_FILE, ClusterOptions, OptionsError
from flashblocks.actors.cluster.ports import CONTROLLER_PORT, INGRESSES_MAX, PROXIES_MAX, RPC_NODES_MAX, can_listen
from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.size import StoredSize
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.cluster.storage.stored_cluster import NOTE_EVENT, StoredCluster, merge_hosts, reconcile
from flashblocks.actors.cluster.storage.stored_history import check_history
from flashblocks.actors.component.chain_files import read_live_chain
from flashblocks.actors.component.override_file import StoredOverride
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.endpoints import parse_host_port
from flashblocks.actors.hosts.known_clusters import remember_cluster
from flashblocks.actors.hosts.missing_hosts import describe_missing_hosts
from flashblocks.actors.hosts.spec import CONTROLLER_NAME, REQUEST_FILE, SEED_FILES_DIRECTORY, ClusterSpec, JoinRequest
from flashblocks.tracing.cluster_variables import cluster_variables
from flashblocks.wire.durable import write_file

HOSTS_POLL_S = 1.0
CONTROLLER_SILENT_S_MAX = 120.0
SECRET_S_MAX = 10.0
STORED_SIZE_S_MAX = 60.0
JAEGER_START_S_MAX = 90.0


class AlreadyDeployed(Exception):
    """Ray already has actors of a cluster with this name or this data directory."""


def already_deployed(name: str, address: str, what: str = "") -> AlreadyDeployed:
    """Return the error for a start that the running cluster *name* is in the way of."""
    return AlreadyDeployed(
        f"this Ray cluster already has actors of a cluster named {name!r}{what}, and they keep running; see them with: "
        f"flashblocks status --name {name}\nOr stop them with: flashblocks down --name {name} --address {address}"
    )


def check_name_is_free(request: JoinRequest) -> None:
    """Raise `AlreadyDeployed` if a cluster of this name is running."""
    if ray_cluster.named_actors(request.options.name):
        raise already_deployed(request.options.name, request.address)


def check_data_directory_is_free(spec: ClusterSpec) -> None:
    """Raise `AlreadyDeployed` if a running cluster uses the data directory of *spec* on one of its hosts."""
    if running := ray_cluster.cluster_names():
        for other in ray_cluster.read_specs(spec.placement.hosts(), spec.data_dir, STORED_SIZE_S_MAX):
            if other.options.name in running:
                raise already_deployed(other.options.name, spec.ray_address, f", which use {spec.data_dir}")


def check_controller_port_is_free(spec: ClusterSpec) -> None:
    """Raise `OptionsError` if the controller could not listen. It checks the other ports itself."""
    port = CONTROLLER_PORT + spec.port_offset
    if busy := ray_cluster.find_hosts_with_busy_port(spec.placement.keepers, port, STORED_SIZE_S_MAX):
        raise OptionsError(f"{busy[0]}:{port} is in use (to use other ports, pass --port-offset)")


def wait_for_hosts(request: JoinRequest, progress: ProgressWriter) -> tuple[list[Host], StoredCluster]:
    """Wait until Ray has the hosts that the cluster needs, or for `request.wait_s`. Return them and what they store."""
    deadline = time.monotonic() + request.wait_s
    hosts: list[Host] = []
    stored = StoredCluster()
    reported = ""
    while True:
        if (current := read_hosts(ray_cluster.nodes())) != hosts:
            hosts = current
            stored = find_stored_cluster(request, hosts)
        lacking = describe_missing_hosts(hosts, request.options, request.omitted, stored)
        if not lacking or not request.wait_s:
            return hosts, stored
        if time.monotonic() >= deadline:
            text = f"{lacking} did not join Ray within {request.wait_s} s; `ray monitor cluster.yaml` shows why"
            progress.emit(NOTE_EVENT, text=f"WARNING: {text}")
            return hosts, stored
        if lacking != reported:
            reported = lacking
            progress.emit("waiting", lacking=lacking)
        time.sleep(HOSTS_POLL_S)


def find_stored_cluster(request: JoinRequest, hosts: Sequence[Host]) -> StoredCluster:
    """Return what the hosts' data directories say about the cluster."""
    addresses = [host.address for host in hosts if host.sequencer or host.edge]
    is_dev = request.options.rewindable
    return merge_hosts(ray_cluster.read_stored_clusters(addresses, request.data_dir, is_dev, STORED_SIZE_S_MAX))


def check_same_live_chain(stored: StoredCluster, seed_directory: Path) -> None:
    """Raise `OptionsError` if ``--fork`` was given, but the hosts have a chain that is no fork of that live chain."""
    live = read_live_chain(str(seed_directory / GENESIS_FILE))
    if live is not None and stored.chain_id and stored.live_chain_id != live.chain_id:
        raise OptionsError(
            f"the hosts hold a chain that is not a fork of chain {live.chain_id}; "
            "start it without --fork or use another --data-dir"
        )


def check_stored_history(spec: ClusterSpec, hosts: Sequence[Host]) -> list[str]:
    """Raise `OptionsError` if a host shows blocks that the groups cannot recover. Return notes for the operator.

    After an override, this also makes the conductors wait for its group, so it must be the last check that can fail.
    """
    addresses = [host.address for host in hosts if host.sequencer or host.edge]

    def announce(override: StoredOverride) -> None:
        wanted = set(spec.placement.groups)
        if failed := wanted - ray_cluster.announce_overrides(wanted, spec.data_dir, override, STORED_SIZE_S_MAX):
            raise OptionsError(
                f"{override.node} has the blocks of a leader override, but {spec.data_dir} on "
                f"{', '.join(sorted(failed))} cannot be written; check its disk, and run `up` again"
            )

    return check_history(
        spec.options,
        spec.placement.groups,
        lambda with_logs: ray_cluster.read_stored_histories(addresses, spec.data_dir, with_logs, STORED_SIZE_S_MAX),
        announce,
    )


def with_every_edge_host(request: JoinRequest, hosts: Sequence[Host]) -> ClusterOptions:
    """Return the options of a new cluster, in which each edge host by default serves users without the others."""
    options = request.options
    edges = sum(host.edge for host in hosts)
    limits = {"proxies": PROXIES_MAX}
    if options.rpc_nodes:
        limits |= {"rpc_nodes": RPC_NODES_MAX, "ingresses": INGRESSES_MAX}
    counts = {
        field: max(getattr(options, field), min(edges, limit))
        for field, limit in limits.items()
        if field in request.omitted
    }
    return msgspec.structs.replace(options, **counts)


def describe_collector_problems(spec: ClusterSpec) -> list[str]:
    """Return a warning if the OTLP collector does not take spans from every host, each with its own network."""
    if not spec.otel_variables or spec.jaeger_host:
        return []
    found = ray_cluster.check_collector_from(spec.placement.hosts(), spec.otel_variables, STORED_SIZE_S_MAX)
    failed = [address for address in spec.placement.hosts() if found.get(address)]
    if not failed:
        return []
    advice = "Each host sends its own spans, so a loopback address means that host, and not the head."
    return [*found[failed[0]], f"This was checked on {', '.join(failed)}. {advice}"]


def with_jaeger_on_head(spec: ClusterSpec, hosts: Sequence[Host]) -> ClusterSpec:
    """Return *spec* with the spans going to a Jaeger on the head. Raise `OptionsError` if it cannot run there."""
    head = next((host.address for host in hosts if host.head), "")
    if head != ray_cluster.own_address():
        raise OptionsError(f"--jaeger runs Jaeger on the Ray head, so run this command there, on {head}")
    spec = msgspec.structs.replace(spec, jaeger_host=head)
    ports = head_jaeger_ports(spec.port_offset)
    for host, port in ((LOOPBACK, ports.ui), (LOOPBACK, ports.otlp), (head, ports.otlp)):
        if not can_listen(host, port):
            raise OptionsError(
                f"--jaeger: {host}:{port} is in use; stop the Jaeger that runs there, or pass --port-offset"
            )
    variables = spec.otel_variables or cluster_variables({}, spec.options.name)
    added = span_variables(variables, spec.options.jaeger_version, spec.jaeger_urls()[1])
    return msgspec.structs.replace(spec, otel_variables=variables | added)


def wait_for_jaeger(jaeger: Any, spec: ClusterSpec) -> list[str]:
    """Wait until the actor *jaeger* serves, and return a warning if a host cannot reach it. Raise `OptionsError`."""
    results = ray_cluster.call_all({JAEGER: jaeger}, "wait_until_started", timeout_s=JAEGER_START_S_MAX)
    if error := results.get(JAEGER, f"Ray did not start it on {spec.jaeger_host}; see `ray status`"):
        raise OptionsError(f"--jaeger: {error}")
    host, port = parse_host_port(spec.jaeger_urls()[1])
    if blocked := ray_cluster.find_hosts_without_access(spec.placement.hosts(), (host, port), STORED_SIZE_S_MAX):
        return [
            f"WARNING: {', '.join(blocked)} cannot reach Jaeger's collector at {host}:{port}. Open that port to the "
            "cluster's hosts; until then, their spans go only to files."
        ]
    return []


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
        otel_variables=request.otel_variables,
    )
    sequencers = [host.address for host in hosts if host.sequencer]
    names_by_host = ray_cluster.list_data_directories(sequencers, request.data_dir, STORED_SIZE_S_MAX)
    return spec.with_groups_at_their_data(hosts, stored.placement if stored else None, names_by_host)


def join(request: JoinRequest, directory: RunDirectory, progress: ProgressWriter) -> bool:
    """Deploy the cluster and return whether all components are serving."""
    check_name_is_free(request)
    hosts, stored = wait_for_hosts(request, progress)
    check_same_live_chain(stored, directory.path / SEED_FILES_DIRECTORY)
    options = request.options if stored.size or stored.found else with_every_edge_host(request, hosts)
    options, notes = reconcile(options, request.omitted, stored)
    for note in notes:
        progress.emit(NOTE_EVENT, text=note)
    needs_more_hosts = stored.size is None and options.groups > request.options.groups  # the size was inferred
    request = msgspec.structs.replace(request, options=options)
    if needs_more_hosts:
        hosts, _ = wait_for_hosts(request, progress)
    spec = build_spec(request, directory, hosts, stored.size)
    placement = spec.placement
    check_name_is_free(request)  # again, because the wait for hosts takes minutes
    check_data_directory_is_free(spec)
    check_controller_port_is_free(spec)
    if options.jaeger:
        spec = with_jaeger_on_head(spec, hosts)
    for warning in (*check_stored_history(spec, hosts), *describe_collector_problems(spec)):
        progress.emit(NOTE_EVENT, text=warning)
    progress.emit("placed", hosts=list(placement.hosts()), remarks=list(placement.remarks))
    write_file(directory.path / SPEC_FILE, msgspec.json.encode(spec), private=True)
    write_file(directory.state, msgspec.json.encode(spec.run_state()), durable=False)
    remember_cluster(spec.run_state())
    seed_files = {path.name: path.read_bytes() for path in (directory.path / SEED_FILES_DIRECTORY).glob("*")}
    actors = ray_cluster.ClusterActors(spec)
    jaeger = None
    try:
        if spec.jaeger_host:  # first, so that it gets every span
            jaeger = actors.create_jaeger()
            for warning in wait_for_jaeger(jaeger, spec):
                progress.emit(NOTE_EVENT, text=warning)
        controller = actors.ensure_controller(seed_files, is_first=True)
    except OptionsError:
        raise
    except ValueError:  # another `up` was faster
        if jaeger is not None:
            ray_cluster.kill_actor(jaeger)
        (directory.path / SPEC_FILE).unlink()  # so that this one tears nothing down
        raise already_deployed(request.options.name, request.address) from None
    return forward_controller_events(controller, spec, directory, progress, seed_files)


def fetch_jwt_secret(spec: ClusterSpec, directory: RunDirectory) -> None:
    """Copy the JWT secret from a host into the run directory, where admin commands look for it."""
    cluster = ray_cluster.ClusterActors(spec)
    agents = {address: cluster.ensure_agent(address) for address in spec.placement.hosts()}
    files_by_host = ray_cluster.call_all(agents, "fetch", timeout_s=SECRET_S_MAX)
    secret = next((files[JWT_FILE] for files in files_by_host.values() if JWT_FILE in files), None)
    if secret is not None:
        write_file(directory.path / JWT_FILE, secret, private=True)


def forward_controller_events(
    controller: Any, spec: ClusterSpec, directory: RunDirectory, progress: ProgressWriter, seed_files: dict[str, bytes]
) -> bool:
    """Copy the controller's events to *progress* until startup finishes, and return whether it succeeded.

    Each process of the controller first gets the *seed_files*, if there are any.

    Raises:
        TimeoutError: If the controller does not respond for `CONTROLLER_SILENT_S_MAX`.
    """
    seeded_pid = 0
    for status, events in ray_cluster.poll_controller(controller, spec.version, CONTROLLER_SILENT_S_MAX):
        if seed_files and status["pid"] != seeded_pid:
            asked = {CONTROLLER_NAME: controller}
            if ray_cluster.call_all(asked, "request", "seed", {"files": seed_files}, timeout_s=SECRET_S_MAX):
                seeded_pid = status["pid"]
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
    except Exception as error:
        traceback.print_exc()  # first, because `up` reads the log when it gets the event
        progress.emit("failed", error=f"{type(error).__name__}: {error}")
    return 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
