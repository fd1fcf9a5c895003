"""All Ray calls of a multi-host cluster: connect, create and place detached actors, call and kill them.

Actors are detached, so they outlive their creator. Each is pinned to its host by the resource ``node:ADDRESS`` that Ray
gives every node: a host that returns gets its actors back, and they never move to another host. The members of a group
share a placement group (STRICT_PACK).
"""

import asyncio
import contextlib
import os
import socket
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

import msgspec
import ray
from ray.util import list_named_actors, placement_group_table, remove_placement_group
from ray.util.placement_group import PlacementGroup, get_placement_group, placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from flashblocks.actors.cluster.endpoints import GROUP_COMPONENTS
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.inventory import runtime_env_for
from flashblocks.actors.cluster.jaeger import JAEGER, head_jaeger_ports
from flashblocks.actors.cluster.placement import NODE_PREFIX, SEQUENCER, read_hosts
from flashblocks.actors.cluster.plan import LOG_DIRECTORY, ClusterOptions, ComponentPlan
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.ray_actor import actor_class
from flashblocks.actors.cluster.ray_environment import NAMESPACE, namespace_of
from flashblocks.actors.cluster.ray_nodes import without_generated_tls
from flashblocks.actors.cluster.reaper import remove_path
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY, RunDirectory
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.cluster.storage.stored_cluster import StoredCluster, read_stored_cluster
from flashblocks.actors.cluster.storage.stored_history import StoredHistory, announce_override, read_stored_history
from flashblocks.actors.component.override_file import StoredOverride
from flashblocks.actors.hosts.agent import HostAgent, delivered_file_name
from flashblocks.actors.hosts.host_addresses import resolve
from flashblocks.actors.hosts.spec import CONTROLLER_NAME, ClusterSpec
from flashblocks.actors.local.ray_cluster import component_job_config

PIN_AMOUNT = 0.001  # resource amount that pins an actor to a node, small enough never to run out
ACTOR_CONCURRENCY = 2  # lets an actor respond to `info` while `stop` is waiting
CONTROLLER_CONCURRENCY = 8  # also for the requests of an operation
AGENT_PREFIX = "host/"
CONTROLLER_COMPONENT = "flashblocks.actors.hosts.controller:Keeper"
STATUS_POLL_S = 0.2
STATUS_RESPONSE_S_MAX = 6.0
AGENT_SILENT_S_MAX = 10.0
GONE_S_MAX = 20.0
GONE_POLL_S = 0.1
REMOVE_S_MAX = 10.0
CONNECT_S_MAX = 3.0
JAEGER_SILENT_S_MAX = 60.0


@contextlib.contextmanager
def connect(address: str, name: str) -> Iterator[None]:
    """Connect to the Ray cluster at *address* as a driver in the namespace of cluster *name* (blocks 1–5 s).

    Detached actors keep running after the context exits.
    """
    if ":" in address and without_generated_tls(os.environ) != os.environ:
        address = resolve(address)  # the head's certificate has its addresses, but not every name
    try:
        ray.init(
            address=address,
            namespace=namespace_of(name),
            job_config=component_job_config(),
            configure_logging=False,
            log_to_driver=False,
        )
        yield
    finally:
        ray.shutdown()


def nodes() -> list[dict[str, Any]]:
    """Return all nodes that Ray knows, including dead ones."""
    found: list[dict[str, Any]] = ray.nodes()
    return found


def own_address() -> str:
    """Return the address of the Ray node on which this process runs."""
    address: str = ray.util.get_node_ip_address()
    return address


def gcs_address() -> str:
    """Return ``host:port`` of the Ray head, for drivers that connect later."""
    address: str = ray.get_runtime_context().gcs_address
    return address


class ClusterActors:
    """Creates or looks up the detached Ray actors of one cluster spec."""

    def __init__(self, spec: ClusterSpec) -> None:
        self._spec = spec
        self._run_dir = Path(spec.run_dir)

    def existing_names(self) -> set[str]:
        """Return the names of the actors that are running, or that Ray will start or restart."""
        return {each["name"] for each in list_named_actors(True) if each["namespace"] == self._spec.namespace}

    def ensure_controller(self, seed_files: Collection[str], *, is_first: bool = False) -> Any:
        """Return the controller actor, creating it on any host of the right role if needed.

        Args:
            seed_files: The names of a prebuilt chain's files. If no host has a chain, the controller waits for them.
            is_first: Whether to raise `ValueError` if there is a controller already.
        """
        settings = {
            "order": msgspec.to_builtins(self._spec),
            "data_dir": self._spec.data_dir,
            "log_level": self._spec.options.log_level,
            "brought": dict.fromkeys(seed_files, ""),
        }
        kind = {self._spec.placement.keeper_kind: PIN_AMOUNT}
        return self._ensure_component_actor(
            CONTROLLER_NAME,
            CONTROLLER_COMPONENT,
            settings,
            CONTROLLER_NAME,
            wait_for="",
            get_if_exists=not is_first,
            resources=kind,
        )

    def ensure_agent(self, address: str) -> Any:
        """Return the agent actor of the host *address*, creating it if needed."""
        spec = self._spec
        return (
            ray.remote(HostAgent)
            .options(  # type: ignore[attr-defined]
                name=AGENT_PREFIX + address,
                namespace=spec.namespace,
                lifetime="detached",
                get_if_exists=True,
                max_restarts=-1,
                num_cpus=0,
                resources=_pinned_to(address),
                runtime_env=runtime_env_for(spec.installations.default),
            )
            .remote(spec.run_dir, spec.data_dir, spec.marker, recreate_controller)
        )

    def create_jaeger(self) -> Any:
        """Create the actor that runs Jaeger on the head. Raise `ValueError` if there is one already."""
        from flashblocks.actors.hosts.collector_relay import CollectorRelay
        from flashblocks.actors.hosts.jaeger import HeadJaeger, head_jaeger_program

        spec = self._spec
        name = spec.options.name
        relay = CollectorRelay(spec.jaeger_host, head_jaeger_ports(spec.port_offset).otlp, AgentPoller(name))
        return (
            ray.remote(HeadJaeger)
            .options(  # type: ignore[attr-defined]
                name=JAEGER,
                namespace=spec.namespace,
                lifetime="detached",
                max_restarts=-1,
                num_cpus=0,
                resources=_pinned_to(spec.jaeger_host),
                runtime_env=runtime_env_for(spec.installations.default),
            )
            .remote(spec.run_dir, head_jaeger_program(spec), AgentPoller(name).poll, relay, AgentPoller(name))
        )

    def ensure_jaeger_responds(self) -> None:
        """Create Jaeger's actor again, unless it responds within `JAEGER_SILENT_S_MAX`, and has its relay."""
        with contextlib.suppress(ValueError):  # there is none
            jaeger = ray.get_actor(JAEGER, namespace=self._spec.namespace)
            found = call_all({JAEGER: jaeger}, "__ray_call__", attrgetter("has_relay"), timeout_s=JAEGER_SILENT_S_MAX)
            if found.get(JAEGER):
                return
            self.kill([JAEGER])
        self.create_jaeger()

    def ensure_components(self, plan: Sequence[ComponentPlan]) -> dict[str, Any]:
        """Return the actors of *plan* by name, creating missing ones. Does not wait for them to start."""
        groups = {
            each.instance: self._ensure_placement_group(each) for each in plan if each.component in GROUP_COMPONENTS
        }
        handles = {}
        for each in plan:
            scheduling: dict[str, Any] = {"resources": _pinned_to(each.host)}
            if each.instance in groups:
                bundle = GROUP_COMPONENTS.index(each.component)
                scheduling = {"scheduling_strategy": PlacementGroupSchedulingStrategy(groups[each.instance], bundle)}
            handles[each.actor_name] = self._ensure_component_actor(
                each.actor_name,
                each.component,
                each.settings,
                each.pid_file_name,
                wait_for=str(self._run_dir / delivered_file_name(self._spec.marker)),
                **scheduling,
            )
        return handles

    def recreate(self, stale: Sequence[ComponentPlan]) -> dict[str, Any]:
        """Kill the actors of *stale* and recreate them with their current settings and hosts."""
        self.kill([each.actor_name for each in stale])
        return self.ensure_components(stale)

    def recreate_agent(self, address: str) -> Any:
        """Kill the agent of the host *address* and recreate it from the current installation."""
        self.kill([AGENT_PREFIX + address])
        return self.ensure_agent(address)

    def kill(self, names: Collection[str]) -> None:
        """Kill the actors *names* permanently, and wait until their names are free."""
        for name in names:
            try:
                kill_actor(ray.get_actor(name, namespace=self._spec.namespace))
            except ValueError:
                continue
        wait_until_gone(self._spec.options.name, names)

    def _ensure_placement_group(self, each: ComponentPlan) -> PlacementGroup:
        name = f"{self._spec.options.name}/{each.instance}@{each.host}"
        try:
            return get_placement_group(name)
        except ValueError:
            bundle = {**_pinned_to(each.host), SEQUENCER: PIN_AMOUNT}
            return placement_group([bundle] * len(GROUP_COMPONENTS), "STRICT_PACK", name=name, lifetime="detached")

    def _ensure_component_actor(
        self,
        name: str,
        component: str,
        settings: dict[str, Any],
        pid_file_name: str,
        *,
        wait_for: str,
        get_if_exists: bool = True,
        **scheduling: Any,
    ) -> Any:
        spec = self._spec
        return (
            ray.remote(actor_class(component))
            .options(  # type: ignore[attr-defined]
                name=name,
                namespace=spec.namespace,
                lifetime="detached",
                get_if_exists=get_if_exists,
                max_restarts=-1,
                max_concurrency=CONTROLLER_CONCURRENCY if name == CONTROLLER_NAME else ACTOR_CONCURRENCY,
                num_cpus=0,
                runtime_env=runtime_env_for(spec.installations.of(name)),
                **scheduling,
            )
            .remote(
                component,
                settings,
                str(Path(spec.data_dir) / LOG_DIRECTORY),
                spec.options.log_level,
                str(self._run_dir / PID_FILES_DIRECTORY / pid_file_name),
                wait_for,
            )
        )


class AgentPoller:
    """Repeats a request to all agents of the cluster *name* without waiting. An agent has one request at a time."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._pending: dict[str, Any] = {}  # by host address

    def poll(self, request: str, arguments_for: Callable[[str], dict[str, Any]]) -> dict[str, Any]:
        """Ask the idle agents, and return the results that have arrived by address, with None for a failure."""
        results: dict[str, Any] = {}
        for address, call in list(self._pending.items()):
            if ray.wait([call], timeout=0)[0]:
                del self._pending[address]
                results[address] = _collect_results({call: address}, 0).get(address, (None, ""))[0]
        for address in self.hosts():
            if address not in self._pending.keys() | results.keys():
                with contextlib.suppress(ValueError):  # the agent was killed meanwhile
                    agent = ray.get_actor(AGENT_PREFIX + address, namespace=namespace_of(self._name))
                    self._pending[address] = agent.request.remote(request, arguments_for(address))
        return results

    def hosts(self) -> list[str]:
        """Return the addresses of the hosts that have an agent, including those that are down."""
        actors = (each["name"] for each in list_named_actors(True) if each["namespace"] == namespace_of(self._name))
        return [actor.removeprefix(AGENT_PREFIX) for actor in actors if actor.startswith(AGENT_PREFIX)]


def recreate_controller(spec: ClusterSpec) -> None:
    """Create the controller of *spec* again if `ray.kill` removed it."""
    actors = ClusterActors(spec)
    if CONTROLLER_NAME not in actors.existing_names():
        actors.ensure_controller(())


def find_silent_controller_hosts(spec: ClusterSpec) -> set[str]:
    """Return the controller's possible hosts whose agents do not respond, if this is the first host that does."""
    _, agents, _ = actors_by_role(spec.options.name)
    responding = call_all(agents, "busy_addresses", (), timeout_s=AGENT_SILENT_S_MAX).keys()
    return set(spec.placement.keepers) - responding if min(responding, default="") == own_address() else set()


def _pinned_to(address: str) -> dict[str, float]:
    return {NODE_PREFIX + address: PIN_AMOUNT}


def wait_until_gone(name: str, wanted: Collection[str]) -> None:
    """Wait up to `GONE_S_MAX` until none of the actors named in *wanted* exists."""
    deadline = time.monotonic() + GONE_S_MAX
    while time.monotonic() < deadline and set(wanted) & named_actors(name).keys():
        time.sleep(GONE_POLL_S)


def retire_removed_hosts(spec: ClusterSpec) -> None:
    """Remove the agents and placement groups of hosts that are no longer in the spec."""
    placed = spec.placement.groups
    remove_placement_groups(spec.options.name, [f"sequencer-{index}@{address}" for index, address in enumerate(placed)])
    _, agents, _ = actors_by_role(spec.options.name)
    for address in agents.keys() - set(spec.placement.hosts()):
        call_all({address: agents[address]}, "remove", timeout_s=REMOVE_S_MAX)
        kill_actor(agents[address])


def named_actors(name: str) -> dict[str, Any]:
    """Return the handles of all actors of the cluster *name*, by actor name."""
    found = {}
    for each in list_named_actors(all_namespaces=True):
        if each["namespace"] == namespace_of(name):
            try:
                found[each["name"]] = ray.get_actor(each["name"], namespace=each["namespace"])
            except ValueError:  # the actor was killed meanwhile
                continue
    return found


def cluster_names() -> set[str]:
    """Return the names of the clusters that have actors in this Ray cluster."""
    namespaces = (each["namespace"].partition("/") for each in list_named_actors(all_namespaces=True))
    return {name or ClusterOptions().name for prefix, _, name in namespaces if prefix == NAMESPACE}


def actors_by_role(name: str) -> tuple[Any, dict[str, Any], dict[str, Any]]:
    """Return cluster *name*'s controller (or None), agents by host address, and components by actor name."""
    actors = named_actors(name)
    controller = actors.pop(CONTROLLER_NAME, None)
    actors.pop(JAEGER, None)
    agents = [actor for actor in actors if actor.startswith(AGENT_PREFIX)]
    return controller, {actor.removeprefix(AGENT_PREFIX): actors.pop(actor) for actor in agents}, actors


def poll_controller(
    controller: Any, version: int, silent_s_max: float
) -> Iterator[tuple[dict[str, Any], list[dict[str, Any]]]]:
    """Poll the controller, yielding its status and new events while it runs spec *version*.

    After the controller restarts, all events of the new process are yielded. Iteration stops when there has been no
    matching status for *silent_s_max* seconds.
    """
    seen = 0
    controller_pid = 0
    last_status_at = time.monotonic()
    while time.monotonic() - last_status_at < silent_s_max:
        results = call_all({CONTROLLER_NAME: controller}, "info", timeout_s=STATUS_RESPONSE_S_MAX)
        status = results[CONTROLLER_NAME]["status"] if results else None
        if status and status["order_version"] == version:
            seen = seen if status["pid"] == controller_pid else 0
            events = status["events"]  # only the newest ones
            count = status["event_count"]
            yield status, events[max(0, len(events) - (count - seen)) :]
            seen = count
            controller_pid = status["pid"]
            last_status_at = time.monotonic()
        time.sleep(STATUS_POLL_S)


def call_all(actors: Mapping[str, Any], method: str, *arguments: Any, timeout_s: float) -> dict[str, Any]:
    """Call *method* on all *actors* concurrently. Return the results that arrive in time, under the same keys."""
    calls = {getattr(handle, method).remote(*arguments): name for name, handle in actors.items()}
    return _collect_results(calls, timeout_s)


def _collect_results(by_reference: Mapping[Any, str], timeout_s: float) -> dict[str, Any]:
    if not by_reference:
        return {}
    done, _ = ray.wait(list(by_reference), num_returns=len(by_reference), timeout=timeout_s)
    found = {}
    for reference in done:
        try:
            found[by_reference[reference]] = ray.get(reference)
        except Exception:  # the call failed, or the actor or its host is gone
            continue
    return found


def read_stored_clusters(
    addresses: Collection[str], data_dir: str, wants_dev_chain: bool, timeout_s: float
) -> list[StoredCluster]:
    """Return what the hosts *addresses* store in *data_dir*, as far as they respond in time."""
    found = ask_hosts(addresses, lambda path: read_stored_cluster(path, wants_dev_chain), Path(data_dir), timeout_s)
    return list(found.values())


def read_stored_histories(
    addresses: Collection[str], data_dir: str, with_logs: bool, timeout_s: float
) -> dict[str, StoredHistory | None]:
    """Return what *data_dir* shows of the chain on each of the hosts *addresses* that responds in time."""
    # The worker exits afterwards, so that no actor inherits the memory of a replayed log.
    return ask_hosts(
        addresses,
        lambda path: read_stored_history(path, with_logs),
        Path(data_dir),
        timeout_s,
        max_calls=int(with_logs),
    )


def announce_overrides(
    addresses: Collection[str], data_dir: str, override: StoredOverride, timeout_s: float
) -> set[str]:
    """Run `announce_override` on the hosts *addresses*, and return those on which it has succeeded in time."""
    return set(ask_hosts(addresses, lambda path: announce_override(path, override), Path(data_dir), timeout_s))


def list_data_directories(addresses: Collection[str], data_dir: str, timeout_s: float) -> dict[str, list[str]]:
    """Return the names in *data_dir* on each of the hosts *addresses* that has it and responds in time."""
    # Ray sends a lambda's code, so the hosts may run any release.
    return ask_hosts(addresses, lambda path: [each.name for each in path.iterdir()], Path(data_dir), timeout_s)


def read_specs(addresses: Collection[str], data_dir: str, timeout_s: float) -> list[ClusterSpec]:
    """Return the cluster specs that the hosts *addresses* have in *data_dir*. `down` removes them."""
    found = ask_hosts(addresses, lambda path: path.read_bytes(), Path(data_dir, SPEC_FILE), timeout_s)
    specs = []
    for content in found.values():
        with contextlib.suppress(msgspec.DecodeError):
            specs.append(msgspec.json.decode(content, type=ClusterSpec))
    return specs


def remove_run_directories(addresses: Collection[str], directory: RunDirectory, timeout_s: float) -> None:
    """Remove a stopped cluster's run directory on hosts without an agent, where only a command has written it."""

    def remove(directory: RunDirectory) -> None:
        state = directory.read_state()  # after a reboot, the head may have only the files of its Jaeger
        if state.keeper_urls if state is not None else (directory.path / JAEGER).exists():
            directory.remove()

    ask_hosts(addresses, remove, directory, timeout_s)


def remove_temporary_data(path: Path, timeout_s: float) -> dict[str, Any]:
    """Remove a stopped cluster's temporary data directory on all hosts. Return those that had it, as keys."""

    def remove(path: Path) -> bool:
        existed = path.exists()
        remove_path(str(path))
        return existed

    addresses = [host.address for host in read_hosts(nodes())]
    return {address: True for address, existed in ask_hosts(addresses, remove, path, timeout_s).items() if existed}


def find_hosts_with_busy_port(addresses: Collection[str], port: int, timeout_s: float) -> list[str]:
    """Return those of the hosts *addresses* on which another process listens at *port*."""
    found = ask_hosts(addresses, lambda port: can_listen(ray.util.get_node_ip_address(), port), port, timeout_s)
    return [address for address in addresses if found.get(address) is False]


def find_hosts_without_access(addresses: Collection[str], server: tuple[str, int], timeout_s: float) -> list[str]:
    """Return those of the hosts *addresses* that cannot connect to the (host, port) *server*."""

    def can_connect(server: tuple[str, int]) -> bool:
        with contextlib.suppress(OSError), socket.create_connection(server, CONNECT_S_MAX):
            return True
        return False

    found = ask_hosts(addresses, can_connect, server, timeout_s)
    return [address for address in addresses if found.get(address) is False]


def check_collector_from(addresses: Collection[str], variables: Mapping[str, str], timeout_s: float) -> dict[str, Any]:
    """Return what `check_collector` says on each host, with the OTEL_* *variables*."""
    head = gcs_address()

    def check(variables: Mapping[str, str]) -> list[str]:
        from flashblocks.http_proxy import add_cluster_hosts
        from flashblocks.tracing.collector_check import check_collector

        add_cluster_hosts([*addresses, head])
        os.environ.update(variables)
        return check_collector()

    return ask_hosts(addresses, check, variables, timeout_s, max_calls=1)  # no actor inherits that environment


def ask_hosts[T](
    addresses: Collection[str], read: Callable[[T], Any], argument: T, timeout_s: float, max_calls: int = 0
) -> dict[str, Any]:
    """Run *read* as a task on each of the hosts *addresses*, and return the results that arrive in time."""
    task = ray.remote(max_calls=max_calls)(read)
    calls = {task.options(num_cpus=0, resources=_pinned_to(each)).remote(argument): each for each in addresses}
    return _collect_results(calls, timeout_s)


async def send_request(name: str, actor: str, request: str, arguments: Mapping[str, Any]) -> Any:
    """Send an operation's request to the controller or an agent of cluster *name*. Raise `ClusterError` if it fails."""
    try:
        handle = await asyncio.to_thread(ray.get_actor, actor, namespace=namespace_of(name))
    except ValueError:
        raise ClusterError(f"this Ray cluster has no actor {actor!r} of a cluster named {name!r}") from None
    if not hasattr(handle, "request"):
        raise ClusterError(f"an earlier release started the cluster {name!r}; restart it with `down` and `up`")
    try:
        result, error = await asyncio.wrap_future(handle.request.remote(request, arguments).future())
    except ray.exceptions.RayError as failure:
        raise ClusterError(f"{actor} did not respond to {request!r}: {type(failure).__name__}") from None
    if error:
        raise ClusterError(error)
    return result


def run_on_hosts(addresses: Sequence[str], function: Callable[..., None], *arguments: Any, timeout_s: float) -> None:
    """Run *function* as a task on each host, and wait for all. Raise `ClusterError` if it fails on one."""
    task = ray.remote(_call)
    shared = ray.put((function, arguments))
    calls = [task.options(num_cpus=0, max_retries=0, resources=_pinned_to(each)).remote(shared) for each in addresses]
    ray.wait(calls, num_returns=len(calls), timeout=timeout_s)
    for address, call in zip(addresses, calls, strict=True):
        try:
            ray.get(call, timeout=0)
        except ray.exceptions.RayError as error:
            raise ClusterError(f"{address}: {getattr(error, 'cause', 'the host did not respond')}") from None


def _call(call: tuple[Callable[..., None], Sequence[Any]]) -> None:
    call[0](*call[1])


def kill_actor(handle: Any) -> None:
    """SIGKILL an actor permanently."""
    ray.kill(handle, no_restart=True)


def restart_actor(handle: Any) -> None:
    """SIGKILL an actor, which Ray then restarts."""
    ray.kill(handle, no_restart=False)


def remove_placement_groups(name: str, except_for: Iterable[str] = ()) -> None:
    """Remove the placement groups of cluster *name*, except the ``INSTANCE@HOST`` names in *except_for*."""
    keep = {f"{name}/{each}" for each in except_for}
    for group in placement_group_table().values():
        is_ours = group["name"].startswith(f"{name}/sequencer-") and "@" in group["name"]
        if is_ours and group["name"] not in keep and group["state"] != "REMOVED":
            try:
                remove_placement_group(get_placement_group(group["name"]))
            except ValueError:
                continue
