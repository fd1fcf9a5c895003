"""Measure a failover between three regions, beside another release.

    sudo python benchmarks/regions.py [--round-trip 80] [--kills 20] [--losses 0 0.01] [--baseline OTHER_CHECKOUT]

The first region has Ray's head, the edge host and two groups, the second has two groups, and the third has one. The
cluster starts without `--round-trip`, and gets ten transactions a second. Before each kill, leadership moves to the
next group in turn. A silence is the longest time between two new flashblocks at the edge host's proxy.

The requirements are those of `tests/hosts`: root, iproute2 and the OpenSSH server. Results depend on the machine.
"""

import argparse
import asyncio
import itertools
import json
import random
import statistics
import subprocess
import sys
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import flashblocks

sys.path.insert(0, str(Path(flashblocks.__file__).parents[1]))  # the baseline's interpreter uses its own fixtures

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.stream_reader import stream_messages
from flashblocks.chaos.clients.load import LoadGenerator, LoadOptions, LoadTarget
from flashblocks.wire.frames import FlashblockFrame
from tests.hosts.deployment import EDGE, HEAD, SEQUENCERS, Deployment, deployed
from tests.hosts.machines import missing_requirement

REGIONS = ((HEAD, EDGE, *SEQUENCERS[:2]), SEQUENCERS[2:4], SEQUENCERS[4:])
TPS = 10.0
RECOVERY_S_MAX = 90.0
ROUND_TRIPS_SETTLE_S = 9.0  # members remember the shorter round trips from before the delay for eight seconds
WATCHED_S = 2.0
LOAD_S = 3.5


class Cluster:
    """The conductors of a deployment, asked from outside the regions."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment = deployment
        self._target = deployment.target()
        groups = deployment.endpoints["groups"]
        self._clients = {each["name"]: RpcClient(each["actors"]["conductor"]["rpc"], timeout_s=2.0) for each in groups}

    async def close(self) -> None:
        await asyncio.gather(self._target.close(), *(client.close() for client in self._clients.values()))

    async def wait_for_leader(self) -> dict[str, Any]:
        """Wait until every group is healthy and follows one leader, and return that leader's status."""
        async with asyncio.timeout(RECOVERY_S_MAX):
            while True:
                try:
                    statuses = await asyncio.gather(*(c.call("flashblocks_status") for c in self._clients.values()))
                except RpcNoResponse, RpcRejected:
                    statuses = []
                leaders = [each for each in statuses if each["active"] and each["publishing"]]
                if leaders and all(each["health"] == "healthy" and each["raft"]["caught_up"] for each in statuses):
                    return dict(leaders[0])
                await asyncio.sleep(0.25)

    async def move_leadership(self, group: str) -> dict[str, Any]:
        while (leader := await self.wait_for_leader())["name"] != group:
            host = self._deployment.host_of(leader["name"])
            words = ("flashblocks", "leader", "transfer", "--name", self._deployment.endpoints["name"], "--to", group)
            await asyncio.to_thread(host.run, *words, check=False)
        return leader


async def measure(deployment: Deployment, kills: int) -> dict[str, float]:
    """Kill the leader's conductor repeatedly under load, and return the figures."""
    arrivals: list[tuple[float, tuple[int, int]]] = []
    silences_ms: list[int] = []
    reports = []
    steps_ms: dict[str, list[float]] = defaultdict(list)
    target = LoadTarget.of(deployment.target().endpoints())

    async def watch() -> None:
        newest = (0, 0)
        async for message in stream_messages(target.streams):
            if isinstance(message, FlashblockFrame) and message.key > newest:
                newest = message.key
                arrivals.append((time.monotonic(), newest))

    cluster = Cluster(deployment)
    await asyncio.sleep(ROUND_TRIPS_SETTLE_S)
    watching = asyncio.create_task(watch())
    for group in itertools.islice(itertools.cycle(each["name"] for each in deployment.endpoints["groups"]), kills):
        pid = (await cluster.move_leadership(group))["pid"]
        sending = asyncio.create_task(LoadGenerator(target, LoadOptions(tps=TPS, duration_s=LOAD_S)).run())
        await asyncio.sleep(1.5 + random.random())
        del arrivals[:-1]
        await asyncio.to_thread(deployment.host_of(group).run, "kill", "-KILL", str(pid))
        await asyncio.sleep(WATCHED_S)
        pairs = itertools.pairwise([*arrivals, (time.monotonic(), (0, 0))])
        silence_s, (number, index) = max((later - earlier, key) for (earlier, key), (later, _) in pairs)
        silences_ms.append(round(1000 * silence_s))
        successor = await cluster.wait_for_leader()
        reports.append(await sending)
        steps = (successor["last_failover"] or {}).get("steps_ms", {})
        for step, took_ms in steps.items():
            steps_ms[step].append(took_ms)
        print(f"  {group} → {successor['name']}: {silences_ms[-1]} ms after {number}.{index} {steps}", file=sys.stderr)
    watching.cancel()
    await cluster.close()
    return {
        "kills": kills,
        "silence, p50, ms": statistics.median(silences_ms),
        "silence, longest, ms": max(silences_ms),
        **{f"{step}, p50, ms": round(statistics.median(each)) for step, each in steps_ms.items()},
        "preconfirmations honoured": sum(each.honoured for each in reports),
        "preconfirmations broken": sum(each.broken for each in reports),
    }


def measure_release(options: argparse.Namespace) -> dict[str, dict[str, float]]:
    """Return this interpreter's figures for each loss rate."""
    columns = {}
    with deployed(others=()) as deployment:
        for loss in options.losses:
            print(f"{100 * loss:g} % loss: {options.kills} kills …", file=sys.stderr)
            for near, far in itertools.combinations(REGIONS, 2):
                deployment.machines.network.slow(near, far, delay_s=options.round_trip / 2000, loss=loss)
            columns[f"{100 * loss:g} % loss"] = asyncio.run(measure(deployment, options.kills))
    return columns


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--round-trip", type=float, default=80, help="in milliseconds (default: %(default)s)")
    parser.add_argument("--kills", type=int, default=20, help="kills per loss rate (default: %(default)s)")
    parser.add_argument(
        "--losses", type=float, nargs="+", default=(0, 0.01), help="shares of lost packets (default: 0 0.01)"
    )
    parser.add_argument("--baseline", type=Path, help="a checkout of another release, with its .venv (default: none)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args()
    if (reason := missing_requirement()) is not None:
        print(f"regions: not measured: {reason}")
        return
    columns = measure_release(options)
    if options.baseline:
        words = ["--round-trip", options.round_trip, "--kills", options.kills, "--losses", *options.losses, "--json"]
        command = [options.baseline / ".venv/bin/python", __file__, *map(str, words)]
        baseline = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
        columns |= {f"baseline, {name}": figures for name, figures in baseline.items()}
    if options.json:
        print(json.dumps(columns, indent=2))
        return
    print(f"{'':30}" + "".join(f"{name:>22}" for name in columns))
    for row in dict.fromkeys(itertools.chain(*columns.values())):
        print(f"{row:30}" + "".join(f"{column.get(row, ''):>22}" for column in columns.values()))


if __name__ == "__main__":
    main()
