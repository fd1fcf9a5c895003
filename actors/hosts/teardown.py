"""Tears down a multi-host cluster: its actors, placement groups and files. Ray keeps running.

    python -m flashblocks.actors.hosts.teardown NAME ADDRESS MARKER [--failed-start]

Prints one JSON object with the number of actors stopped, the hosts cleaned, the hosts that did not respond, and the
other clusters.
"""

import sys
import time
from collections.abc import Mapping
from typing import Any

import msgspec
import orjson

from flashblocks.actors.cluster.placement import read_hosts
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.agent import check_undo, undo_options, undo_start
from flashblocks.actors.hosts.known_clusters import temporary_data_dir
from flashblocks.actors.hosts.spec import decode_specs
from flashblocks.tracing.events import CLUSTER, Event, Kind

STOP_S_MAX = 6.0
STOP_WATCHING_S_MAX = 2.0
RECORDING_HOSTS_MAX = 2
UNDO_S_MAX = 15.0


def tear_down(name: str, marker: str = "", *, is_failed_start: bool = False) -> dict[str, Any]:
    """Stop all actors of the cluster *name*, remove its files from reachable hosts, and return a summary.

    With a *marker*, do nothing if the actors belong to another run of the cluster. A failed start keeps
    the chain that it has found in a temporary data directory, and restores the stored options.
    """
    controller, agents, components = ray_cluster.actors_by_role(name)
    if marker:
        specs = decode_specs(ray_cluster.call_all(agents, "fetch", timeout_s=STOP_S_MAX))
        if any(spec.marker != marker for spec in specs):
            return {}
    if not is_failed_start:
        _record_stop(agents)
    ray_cluster.call_all(agents, "stop_watching_controller", timeout_s=STOP_WATCHING_S_MAX)
    if controller is not None:  # kill the controller first, or it would recreate the actors
        ray_cluster.kill_actor(controller)
    stopped = ray_cluster.call_all(components, "stop", timeout_s=STOP_S_MAX)
    for handle in components.values():
        ray_cluster.kill_actor(handle)
    ray_cluster.remove_placement_groups(name)
    ray_cluster.wait_until_gone(name, components)
    if is_failed_start:
        restore_options(agents)
        cleaned = ray_cluster.call_all(agents, "__ray_call__", undo_start, timeout_s=ray_cluster.REMOVE_S_MAX)
    else:
        cleaned = ray_cluster.call_all(agents, "remove", timeout_s=ray_cluster.REMOVE_S_MAX)
    for handle in ray_cluster.named_actors(name).values():  # the agents, Jaeger, and any actor that was being recreated
        ray_cluster.kill_actor(handle)
    ray_cluster.wait_until_gone(name, ray_cluster.named_actors(name))
    if agents:
        others = {host.address for host in read_hosts(ray_cluster.nodes())} - agents.keys()
        ray_cluster.remove_run_directories(others, RunDirectory(name), ray_cluster.REMOVE_S_MAX)
    running = ray_cluster.cluster_names() - {name}
    if not (agents or marker or running):  # Ray has forgotten the cluster, as after a reboot
        cleaned = ray_cluster.remove_temporary_data(temporary_data_dir(name), ray_cluster.REMOVE_S_MAX)
    return {
        "actors": len(components) + len(agents) + (controller is not None),
        "ended_cleanly": sum(1 for result in stopped.values() if result),
        "cleaned": sorted(cleaned),
        "silent": sorted(agents.keys() - cleaned.keys()),
        "others": sorted(running),
    }


def _record_stop(agents: Mapping[str, Any]) -> None:
    """Have the first agent that responds record this command."""
    event = msgspec.to_builtins(Event(Kind.OPERATOR, CLUSTER, time.time(), time.time(), "down"))
    for address in sorted(agents)[:RECORDING_HOSTS_MAX]:
        one = {address: agents[address]}
        if ray_cluster.call_all(one, "request", "record-event", {"event": event}, timeout_s=STOP_WATCHING_S_MAX):
            return


def restore_options(agents: Mapping[str, Any]) -> None:
    """Restore the stored options on the hosts. They must all have the same genesis, so all restore it or none does."""
    answers = ray_cluster.call_all(agents, "__ray_call__", check_undo, timeout_s=UNDO_S_MAX)
    if any(had_chain for had_chain, _ in answers.values()):
        keep_rules = len(answers) < len(agents) or any(needs_rules for _, needs_rules in answers.values())
        ray_cluster.call_all(agents, "__ray_call__", undo_options, keep_rules, timeout_s=UNDO_S_MAX)


def main(arguments: list[str]) -> int:
    """Tear down the cluster NAME in the Ray cluster at ADDRESS and print the summary."""
    name, address, marker, *flags = arguments
    with ray_cluster.connect(address, name):
        summary = tear_down(name, marker, is_failed_start="--failed-start" in flags)
        print(orjson.dumps(summary).decode(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
