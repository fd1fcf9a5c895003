"""The steps of ``flashblocks replace-host`` that need Ray. They run in `actors/hosts/relay.py`.

The next version of the spec goes to the agents, from which the running components learn the new addresses. A controller
of any release restarts when a host reports a newer spec, and adopts it.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.placement import EDGE, SEQUENCER, PlacementError, read_hosts
from flashblocks.actors.cluster.ray_actor import PROGRAM, STOP_S_MAX, settings_digest
from flashblocks.actors.cluster.run_directory import STATE_FILE, RunDirectory
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.component.chain_files import CHAIN_FILE
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.endpoints import listen_addresses
from flashblocks.actors.hosts.spec import ClusterSpec, FilesByHost, decode_specs
from flashblocks.wire.durable import write_file

RESPONSE_S_MAX = 6.0  # a lost host never responds
NEW_HOST_S_MAX = 60.0


class HostReplacement:
    """The replacement of host *old* with *new* in the cluster *name*. Each method blocks, and can be repeated."""

    def __init__(self, name: str, old: str, new: str) -> None:
        self._name = name
        self._old = old
        self._new = new
        _, self._agents, self._components = ray_cluster.actors_by_role(name)

    def check(self) -> None:
        """Raise `ClusterError` if the new host cannot take the place of the old one. The cluster is not changed."""
        current, files_by_host = self._fetch_spec()
        if current.has_replaced(self._old, self._new):
            return
        spec = self._next_spec(current)
        host = next((host for host in read_hosts(ray_cluster.nodes()) if host.address == self._new), None)
        if host is None:
            raise ClusterError(
                f"{self._new} is not a live node of this Ray cluster; start Ray there first: flashblocks ray start …"
            )
        needed = SEQUENCER if self._new in spec.placement.groups else EDGE
        if not getattr(host, needed):
            raise ClusterError(f"{self._new} has the wrong role: start Ray there with the resource {needed!r}")
        self._check_raft_logs(spec)
        agent = ray_cluster.ClusterActors(spec).ensure_agent(self._new)
        try:
            self._check_new_host(agent, spec, files_by_host)
        finally:
            ray_cluster.ClusterActors(spec).kill([ray_cluster.AGENT_PREFIX + self._new])

    def deliver(self) -> None:
        """Send the hosts the next version of the spec, and stop what still runs on the old host."""
        spec, files_by_host = self._fetch_spec()
        if not spec.has_replaced(self._old, self._new):
            leaving = {each.actor_name for each in spec.plan() if each.host == self._old}
            spec = self._next_spec(spec)
            files = {SPEC_FILE: msgspec.json.encode(spec), STATE_FILE: msgspec.json.encode(spec.run_state())}
            agents = {address: self._agents[address] for address in files_by_host if address != self._old}
            if not ray_cluster.call_all(agents, "deliver", files, timeout_s=RESPONSE_S_MAX):
                raise ClusterError("no host confirmed the new cluster spec; check their disks, and try again")
            if self._old in files_by_host:
                handles = {name: handle for name, handle in self._components.items() if name in leaving}
                ray_cluster.call_all(handles, "stop", timeout_s=STOP_S_MAX)
        directory = RunDirectory(self._name)
        if directory.is_multi_host():  # this machine may not be one of the cluster's hosts
            write_file(directory.state, msgspec.json.encode(spec.run_state()), durable=False)

    def outdated(self) -> list[str]:
        """Return the running instances that have not read their current settings, and do so only when they start.

        Those are the external binaries, and the rpc-nodes if an ingress has moved.
        """
        spec, _ = self._fetch_spec()
        plan = {
            each.actor_name: each
            for each in spec.plan()
            if PROGRAM in each.settings or (each.component == "rpc-node" and self._new in spec.placement.ingresses)
        }
        handles = {name: handle for name, handle in self._components.items() if name in plan}
        running = ray_cluster.call_all(handles, "info", timeout_s=RESPONSE_S_MAX)
        stale = [name for name, info in running.items() if info["settings"] != settings_digest(plan[name].settings)]
        return sorted({plan[name].instance for name in stale})

    def _fetch_spec(self) -> tuple[ClusterSpec, FilesByHost]:
        files_by_host = ray_cluster.call_all(self._agents, "fetch", timeout_s=RESPONSE_S_MAX)
        if not (specs := decode_specs(files_by_host)):
            raise ClusterError("could not fetch the cluster spec from any host; see `flashblocks status`")
        return max(specs, key=lambda spec: spec.version), files_by_host

    def _next_spec(self, current: ClusterSpec) -> ClusterSpec:
        try:
            return current.with_host_replaced(self._old, self._new)
        except PlacementError as error:
            raise ClusterError(str(error)) from None

    def _check_raft_logs(self, spec: ClusterSpec) -> None:
        """Refuse to leave behind the Raft logs of so many voters that the others cannot elect a leader."""
        voters = spec.placement.groups[: spec.options.groups - spec.options.joining_groups]
        stored = ray_cluster.list_data_directories([self._new], spec.data_dir, NEW_HOST_S_MAX).get(self._new, [])
        moving = [f"sequencer-{index}" for index, address in enumerate(voters) if address == self._new]
        empty = [name for name in moving if name not in stored]
        if 2 * len(empty) >= len(voters):
            raise ClusterError(
                f"{len(empty)} of the {len(voters)} voters would start with an empty disk, which would cost the "
                f"quorum; stop Ray on {self._old} and copy {', '.join(empty)} from its {spec.data_dir} to {self._new} "
                "first, or use `flashblocks restore`"
            )

    def _check_new_host(self, agent: Any, spec: ClusterSpec, files_by_host: FilesByHost) -> None:
        def call(method: str, *arguments: Any) -> Any:
            found = ray_cluster.call_all({self._new: agent}, method, *arguments, timeout_s=NEW_HOST_S_MAX)
            if not found:
                raise ClusterError(f"no agent starts on {self._new}; give it the same installation as the other hosts")
            return found[self._new]

        sockets = [socket for each in spec.plan() if each.host == self._new for socket in listen_addresses(each)]
        if busy := call("busy_addresses", sockets):
            raise ClusterError(f"{', '.join(busy)} is in use on {self._new}; stop the program that listens there")
        stored: Mapping[str, bytes] = call("fetch")
        if stored.get(CHAIN_FILE) not in (None, *(files.get(CHAIN_FILE) for files in files_by_host.values())):
            raise ClusterError(f"{spec.data_dir} on {self._new} holds another chain; remove it first")
        if reason := call("prepare"):
            raise ClusterError(f"{self._new}: {reason}")
