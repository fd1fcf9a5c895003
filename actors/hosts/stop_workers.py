"""Stops Ray on the workers, through Ray itself. It runs on the head.

    python -P -m flashblocks.actors.hosts.stop_workers RAY [WORKER …]

The WORKERs are those of the launcher file. Prints one JSON object with the hosts that have stopped, and the others.
"""

import signal
import sys
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import orjson

from flashblocks.actors.cluster.placement import read_hosts
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.reaper import signal_found
from flashblocks.actors.hosts import ray_cluster
from flashblocks.actors.hosts.host_addresses import resolve
from flashblocks.actors.hosts.ray_watchdog import WatchdogFiles, kill_autoscaler

RESPONSE_S_MAX = 30.0
GONE_S_MAX = 30.0
POLL_S = 0.2
STOPPED_ON_REQUEST = 1  # NodeDeathInfo.EXPECTED_TERMINATION, as opposed to a node that Ray has lost

Nodes = Sequence[Mapping[str, Any]]
"""The result of ``ray.nodes()``, which has an entry for every start of Ray on a host."""


def stop_workers(listed: Collection[str]) -> dict[str, list[str]]:
    """Ask every worker's watchdog to stop Ray, and wait until the workers have left the cluster."""

    def stop(_: None) -> bool:
        return bool(signal_found(WatchdogFiles(ray_cluster.own_address()).find_watchdog, signal.SIGTERM))

    kill_autoscaler(WatchdogFiles(ray_cluster.own_address()))  # it would start the workers again
    before = ray_cluster.nodes()
    responses = ray_cluster.ask_hosts(_live_workers(before), stop, None, RESPONSE_S_MAX)
    stopping = {address for address, has_watchdog in responses.items() if has_watchdog}
    deadline = time.monotonic() + GONE_S_MAX
    while stopping & _live_workers(after := ray_cluster.nodes()) and time.monotonic() < deadline:
        time.sleep(POLL_S)
    return summarize(before, after, stopping, listed)


def summarize(before: Nodes, after: Nodes, stopping: Collection[str], listed: Collection[str]) -> dict[str, list[str]]:
    """Return the workers that have stopped, and those on which Ray may still run.

    Args:
        stopping: The workers that have confirmed the request. Ray may stop before it has sent that response.
        listed: The workers of the launcher file. Without one, every host that Ray has lost counts as a worker.
    """
    asked = {node["NodeID"] for node in before if node["Alive"]}
    stopped = set()
    lost = set()
    for node in (each for each in after if not each["Alive"]):
        address = node["NodeManagerAddress"]
        if node["DeathReason"] != STOPPED_ON_REQUEST and address not in stopping:
            lost.add(address)
        elif node["NodeID"] in asked:
            stopped.add(address)
    stopped -= _live_workers(after)
    heads = {host.address for host in read_hosts(before) if host.head}
    workers = {*_live_workers(before), *_live_workers(after), *(listed or lost)} - heads
    return {"stopped": sorted(stopped), "unreached": sorted(workers - stopped)}


def _live_workers(nodes: Nodes) -> set[str]:
    return {host.address for host in read_hosts(nodes) if not host.head}


def main(arguments: list[str]) -> int:
    """Stop the workers of the Ray cluster at RAY, and print the summary."""
    address, *listed = arguments
    with ray_cluster.connect(address, ClusterOptions().name):
        print(orjson.dumps(stop_workers([resolve(name) for name in listed])).decode(), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
