"""Measure what the leader's host, a follower's and the edge host each need: cores, memory, disk and bandwidth.

    python benchmarks/sizing.py [--seconds 30] [--loads transfer:20 transfer:200 swap:40]

Five groups run on this machine, first idle and then with each load. Bandwidth is the TCP payload that a host's
components send to those of other hosts, as `ss` of iproute2 counts it.
"""

import argparse
import re
import subprocess
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from cluster_cost import FLASHBLOCKS, STARTUP_SETTLE_S, Cluster
from helpers import cpu_s
from resource_growth import take_sample
from websockets.sync.client import connect

from flashblocks.actors.cluster.endpoints import decode_endpoints

EDGE = "edge"
DAY_S = 86_400
WARM_UP_S = 20  # a load of swaps first funds its traders
SOCKET = re.compile(r"(\S+) +(\S+) +users:.*?pid=(\d+)(?:.* bytes_sent:(\d+))?")


def host_of(component: str) -> str:
    return component.partition("/")[0] if component.startswith("sequencer-") else EDGE


def read_counters(hosts: dict[int, str], data_dir: Path) -> Counter[tuple[str, str, object]]:
    """Return what was used so far, by host, resource, and process, file or socket."""
    used = Counter({(host, "cpu", pid): cpu_s(pid) for pid, host in hosts.items()})
    for path in data_dir.rglob("blocks-*"):
        used[host_of(path.relative_to(data_dir).as_posix()), "disk", path] = path.stat().st_size
    listing = subprocess.check_output(["ss", "-tinpHO"], text=True)
    sockets = {(own, peer): (hosts.get(int(pid)), int(sent or 0)) for own, peer, pid, sent in SOCKET.findall(listing)}
    for (own, peer), (host, sent) in sockets.items():
        receiver, _ = sockets.get((peer, own), (None, 0))
        if host and receiver and host != receiver:
            used[host, "network", (own, peer)] = sent
    return used


def subscribe(url: str, seconds: float) -> int:
    """Return the bytes that a subscriber of the uncompressed stream receives in that time."""
    received, deadline = 0, time.monotonic() + seconds
    with connect(url, proxy=None, max_size=None) as stream, suppress(TimeoutError):
        while (left_s := deadline - time.monotonic()) > 0:
            received += len(stream.recv(left_s))
    return received


def measure(cluster: Cluster, data_dir: Path, seconds: float) -> None:
    endpoints = decode_endpoints(cluster.stdout)
    hosts = {pid: host_of(name) for name, pid in endpoints.pids().items()}
    before, started_at = read_counters(hosts, data_dir), time.monotonic()
    streamed = subscribe(endpoints.stream[0], seconds)
    used, took_s = read_counters(hosts, data_dir) - before, time.monotonic() - started_at
    rates: Counter[tuple[str, str]] = Counter()
    for (host, resource, _), amount in used.items():
        rates[host, resource] += amount / took_s
    leader = hosts[cluster.leader_pid()]
    follower = max(set(hosts.values()) - {leader, EDGE}, key=lambda host: rates[host, "cpu"])
    for role, host in (("leader", leader), ("follower", follower), (EDGE, EDGE)):
        heap_mb = sum(take_sample(pid, 0).heap_mb for pid in hosts if hosts[pid] == host)
        print(
            f"  {role:<9}{rates[host, 'cpu']:5.2f} cores, {heap_mb:4.0f} MB, "
            f"{rates[host, 'disk'] * DAY_S / 1e9:5.2f} GB of blocks a day, {rates[host, 'network'] * 8e-6:5.1f} Mbit/s"
        )
    print(f"  each subscriber: {streamed / seconds * 8e-6:.2f} Mbit/s", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30, help="duration of each measurement (default: %(default)s)")
    parser.add_argument(
        "--loads",
        nargs="*",
        metavar="MIX:TPS",
        default=("transfer:20", "transfer:200", "swap:40"),
        help="kinds of transactions, and how many a second (default: as above)",
    )
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as data_dir, Cluster(5, FLASHBLOCKS, ("--data-dir", data_dir)) as cluster:
        time.sleep(STARTUP_SETTLE_S)
        print("idle")
        measure(cluster, Path(data_dir), options.seconds)
        for mix, tps in (each.split(":") for each in options.loads):
            print(f"{tps} tx/s, {mix}")
            duration = str(WARM_UP_S + options.seconds)
            with cluster.start("load", "--mix", mix, "--tps", tps, "--duration", duration) as load:
                time.sleep(WARM_UP_S)
                measure(cluster, Path(data_dir), options.seconds)
                print(" ", "".join(load.communicate()).partition("\n")[0])


if __name__ == "__main__":
    main()
