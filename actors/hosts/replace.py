"""Replaces a host of a running cluster for good: the next version of its order, handed to every host and the keeper.

    python -m flashblocks.actors.hosts.replace NAME RAY OLD NEW

Prints the keeper's events as JSON lines, and ends when every component that answers has its new settings.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Mapping
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.data_directory import write_atomically
from flashblocks.actors.cluster.placement import PlacementError, read_hosts
from flashblocks.actors.cluster.run_directory import STATE_FILE, RunDirectory
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.spec import SPEC_FILE, ClusterSpec, decode_specs

FETCH_S_MAX = 6.0  # the host that is gone does not answer at all
DELIVER_S_MAX = 6.0
ROLLOUT_S_MAX = 600.0


class CannotReplace(Exception):
    """The host cannot be replaced by that one; the text says why."""


def next_spec(agents: Mapping[str, Any], old: str, new: str) -> ClusterSpec:
    """The order with *new* for *old*, from what the hosts hold; raises `CannotReplace` and `PlacementError`."""
    files_by_host = ray_cluster.call_all(agents, "fetch", timeout_s=FETCH_S_MAX)
    specs = decode_specs(files_by_host)
    if not specs:
        raise CannotReplace("no host has said what the cluster is made of")
    current = max(specs, key=lambda spec: spec.version)
    spec = current.with_host_replaced(old, new)
    host = next((host for host in read_hosts(ray_cluster.nodes()) if host.address == new), None)
    if host is None:
        raise CannotReplace(f"{new} is no living node of this Ray; start Ray there first: flashblocks ray start …")
    needed = "sequencer" if new in spec.placement.groups else "edge"
    if not getattr(host, needed):
        raise CannotReplace(f"{new} is not for that: its Ray must be started with the resource {needed!r}")
    return spec


def replace_host(name: str, old: str, new: str) -> None:
    """Do it, printing what the keeper tells."""
    controller, agents, _ = ray_cluster.actors_by_role(name)
    if controller is None:
        raise CannotReplace(f"no cluster named {name!r} runs in this Ray")
    spec = next_spec(agents, old, new)
    files = {SPEC_FILE: msgspec.json.encode(spec), STATE_FILE: msgspec.json.encode(spec.run_state())}
    delivered = ray_cluster.call_all(agents, "deliver", files, timeout_s=DELIVER_S_MAX)
    print(orjson.dumps({"event": "ordered", "version": spec.version, "hosts": len(delivered)}).decode(), flush=True)
    directory = RunDirectory(name)
    if directory.is_multi_host():  # this host may not be one of the cluster's own
        write_atomically(directory.state, msgspec.json.encode(spec.run_state()))
    ray_cluster.restart_actor(controller)  # it takes the newest order that a host holds
    print_rollout_events(controller, spec.version)


def print_rollout_events(controller: Any, version: int) -> None:
    """Print the events of the keeper of *version* until everything is renewed."""
    deadline = time.monotonic() + ROLLOUT_S_MAX
    for status, events in ray_cluster.poll_controller(controller, version, ROLLOUT_S_MAX):
        for event in events:
            print(orjson.dumps(event).decode(), flush=True)
        if status["renewed"]:
            return
        if time.monotonic() > deadline:
            break
    raise CannotReplace(f"not everything was renewed within {ROLLOUT_S_MAX:.0f} s; the keeper goes on")


def main(arguments: list[str]) -> int:
    """Replace OLD by NEW in the cluster NAME; see the module."""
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
