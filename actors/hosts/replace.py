"""Permanently replaces a host of a running cluster by distributing the next version of its spec.

    python -m flashblocks.actors.hosts.replace NAME RAY OLD NEW

Prints the controller's events as JSON lines, and exits when every reachable component has its new settings.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.placement import PlacementError, read_hosts
from flashblocks.actors.cluster.preparation import PREPARING_EVENT
from flashblocks.actors.cluster.run_directory import STATE_FILE, RunDirectory
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.lease import ALREADY_RUNNING, RENEWAL_PERIOD_S, describe_holder
from flashblocks.actors.hosts.spec import CONTROLLER_NAME, SPEC_FILE, ClusterSpec, decode_specs
from flashblocks.wire.durable import write_file

FETCH_S_MAX = 6.0  # the lost host never responds
DELIVER_S_MAX = 6.0
LEASE_RESPONSE_S_MAX = 6.0
ROLLOUT_S_MAX = 600.0


class CannotReplace(Exception):
    """The host cannot be replaced. The message gives the reason."""


def next_spec(agents: Mapping[str, Any], old: str, new: str) -> ClusterSpec:
    """Fetch the newest spec from the hosts and return its next version, with *old* replaced by *new*.

    Raises:
        CannotReplace: If no host has a spec, or *new* is not a live Ray node with the right role.
        PlacementError: If *old* is not in the cluster, or *new* already is.
    """
    files_by_host = ray_cluster.call_all(agents, "fetch", timeout_s=FETCH_S_MAX)
    specs = decode_specs(files_by_host)
    if not specs:
        raise CannotReplace("could not fetch the cluster spec from any host")
    current = max(specs, key=lambda spec: spec.version)
    spec = current.with_host_replaced(old, new)
    host = next((host for host in read_hosts(ray_cluster.nodes()) if host.address == new), None)
    if host is None:
        raise CannotReplace(
            f"{new} is not a live node of this Ray cluster; start Ray there first: flashblocks ray start …"
        )
    needed = "sequencer" if new in spec.placement.groups else "edge"
    if not getattr(host, needed):
        raise CannotReplace(f"{new} has the wrong role: start Ray there with the resource {needed!r}")
    return spec


def replace_host(name: str, old: str, new: str) -> None:
    """Replace host *old* with *new* in the cluster *name*, printing the controller's events."""
    controller, agents, _ = ray_cluster.actors_by_role(name)
    if controller is None:
        raise CannotReplace(f"no cluster named {name!r} is running in this Ray cluster")
    with _holding_lease(controller):
        spec = next_spec(agents, old, new)
        _deliver_spec(name, agents, spec)
        ray_cluster.restart_actor(controller)  # on restart, the controller adopts the newest spec on any host
        print_rollout_events(controller, spec.version)


@contextmanager
def _holding_lease(controller: Any) -> Iterator[None]:
    """Exclude other operations. Raise `CannotReplace` if one is running.

    A controller that does not respond may have run on the lost host, and no operation can proceed without it.
    """
    holder = describe_holder("replace-host")
    finished = threading.Event()

    def ask(request: str) -> str:
        actors = {CONTROLLER_NAME: controller} if hasattr(controller, "request") else {}  # release 0.1 has no lease
        responses = ray_cluster.call_all(actors, "request", request, {"holder": holder}, timeout_s=LEASE_RESPONSE_S_MAX)
        return "".join(error for _, error in responses.values())

    def keep_renewing() -> None:
        while not finished.wait(RENEWAL_PERIOD_S):
            ask("renew-lease")

    if (error := ask("renew-lease")).startswith(ALREADY_RUNNING):
        raise CannotReplace(error)
    renewing = threading.Thread(target=keep_renewing, daemon=True)
    renewing.start()
    try:
        yield
    finally:
        finished.set()
        renewing.join()
        ask("release-lease")


def _deliver_spec(name: str, agents: Mapping[str, Any], spec: ClusterSpec) -> None:
    files = {SPEC_FILE: msgspec.json.encode(spec), STATE_FILE: msgspec.json.encode(spec.run_state())}
    delivered = ray_cluster.call_all(agents, "deliver", files, timeout_s=DELIVER_S_MAX)
    print(orjson.dumps({"event": "ordered", "version": spec.version, "hosts": len(delivered)}).decode(), flush=True)
    directory = RunDirectory(name)
    if directory.is_multi_host():  # this machine may not be one of the cluster's hosts
        write_file(directory.state, msgspec.json.encode(spec.run_state()), durable=False)


def print_rollout_events(controller: Any, version: int) -> None:
    """Print the controller's events until spec *version* is rolled out. Raise `CannotReplace` on timeout."""
    deadline = time.monotonic() + ROLLOUT_S_MAX
    for status, events in ray_cluster.poll_controller(controller, version, ROLLOUT_S_MAX):
        for event in events:
            print(orjson.dumps(event).decode(), flush=True)
            if event["event"] in (PREPARING_EVENT, "renewed"):
                deadline = time.monotonic() + ROLLOUT_S_MAX
        if status["renewed"]:
            return
        if time.monotonic() > deadline:
            break
    raise CannotReplace(f"the rollout made no progress for {ROLLOUT_S_MAX:.0f} s; the controller continues it")


def main(arguments: list[str]) -> int:
    """Replace host OLD with NEW in the cluster NAME and return the exit status."""
    name, address, old, new = arguments
    try:
        with ray_cluster.connect(address, name):
            replace_host(name, old, new)
    except (CannotReplace, PlacementError) as error:
        print(orjson.dumps({"event": "failed", "error": str(error)}).decode(), flush=True)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
