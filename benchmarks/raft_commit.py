"""Measure Raft commit latency with five processes, and the time to recover from killing the leader.

    python benchmarks/raft_commit.py [--seconds 4] [--kills 20] [--baseline CHECKOUT] [--json]

The Raft clusters run at once and are loaded in turn, so that their ratios are meaningful on a busy machine. One uses
the production channel (TLS 1.3), and one no encryption, which exists only in this benchmark. `--baseline` adds a
cluster from another checkout. Absolute figures depend on the machine; the ratios do not.
"""

import argparse
import asyncio
import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

import msgspec

from flashblocks.raft import transport
from flashblocks.raft.channel import LENGTH_BYTES, Channel
from tests.raft.local_cluster import LocalCluster
from tests.raft.member import Load, Member, MemberConfig

# (bytes per flashblock, interval in seconds); the last is 1 MB at the full flashblock rate.
PACES = ((1_000, 0.02), (10_000, 0.02), (200_000, 0.05), (1_000_000, 0.2))
SLICE_S = 1.0
COMMIT_TIMEOUT_S = 20.0
ELECTION_SETTLE_S = 0.5


class PlainChannel(Channel):
    """A channel that leaves TLS after the handshake, for comparison only."""

    def encrypt(self, message: bytes) -> Iterator[bytes]:
        yield len(message).to_bytes(LENGTH_BYTES, "big") + message

    def _decrypt_into(self, buffer: memoryview) -> int:
        data = self._incoming.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def run_plain_member(config_path: Path) -> None:
    transport.Channel = PlainChannel
    asyncio.run(Member(msgspec.json.decode(config_path.read_bytes(), type=MemberConfig)).run())


def member_program(checkout: Path) -> tuple[str, ...]:
    """Return the interpreter's arguments for a member that runs the code of `checkout`."""
    run = "runpy.run_module('tests.raft.member', run_name='__main__', alter_sys=True)"
    return "-c", f"import runpy, sys; sys.path[0] = {str(checkout.resolve())!r}; {run}"


def quantile(values: list[float], share: float) -> float:
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))] if ordered else float("nan")


def count_elections(cluster: LocalCluster) -> int:
    return sum(record.get("leading") is True for member in cluster.members.values() for record in member.reports)


async def measure_slice(cluster: LocalCluster, body_bytes: int, interval_s: float) -> list[float]:
    """Apply load for one time slice, and return the commit latencies in ms, excluding the warm-up."""
    await cluster.set_load(Load(body_bytes, interval_s, leads=True))
    await cluster.acked_after(cluster.acked[-1][1]["at"] if cluster.acked else 0.0, COMMIT_TIMEOUT_S)
    await asyncio.sleep(0.2)
    start = len(cluster.acked)
    await asyncio.sleep(SLICE_S)
    latencies = [record["latency_s"] * 1000 for _, record in cluster.acked[start:]]
    await cluster.set_load(Load(body_bytes, interval_s, leads=False))
    await asyncio.sleep(0.05)
    return latencies


async def measure_commits(clusters: dict[str, LocalCluster], seconds: float) -> list[dict]:
    rows = []
    for body_bytes, interval_s in PACES:
        latencies: dict[str, list[float]] = {name: [] for name in clusters}
        before = {name: count_elections(cluster) for name, cluster in clusters.items()}
        for _ in range(max(1, round(seconds / SLICE_S))):
            for name, cluster in clusters.items():
                latencies[name] += await measure_slice(cluster, body_bytes, interval_s)
        medians = {name: quantile(values, 0.5) for name, values in latencies.items()}
        for name, cluster in clusters.items():
            rows.append(
                {
                    "body_bytes": body_bytes,
                    "per_second": round(1 / interval_s),
                    "channel": name,
                    "commits": len(latencies[name]),
                    "p50_ms": round(medians[name], 2),
                    "p99_ms": round(quantile(latencies[name], 0.99), 2),
                    **{f"p50_to_{other}": round(medians[name] / median, 2) for other, median in medians.items()},
                    "elections": count_elections(cluster) - before[name],
                }
            )
            show(rows[-1])
    return rows


async def measure_kills(cluster: LocalCluster, kills: int) -> list[float]:
    """Kill the leader repeatedly, and return the ms from each SIGKILL to the next acknowledged commit."""
    await cluster.set_load(Load(10_000, 0.02, leads=True))
    gaps = []
    for _ in range(kills):
        await cluster.acked_after(cluster.acked[-1][1]["at"], COMMIT_TIMEOUT_S)
        leader = cluster.acked[-1][0]
        killed_at = await cluster.kill(leader)
        _, record = await cluster.acked_after(killed_at, COMMIT_TIMEOUT_S, excluding=leader)
        gaps.append((record["at"] - killed_at) * 1000)
        await cluster.start(leader)
        await asyncio.sleep(ELECTION_SETTLE_S)
    return gaps


def show(row: dict) -> None:
    print("  ".join(f"{name} {value}" for name, value in row.items()), file=sys.stderr, flush=True)


async def main(seconds: float, kills: int, baseline: Path | None, as_json: bool) -> None:
    programs = {"tls": member_program(Path(__file__).parents[1]), "plain": (__file__, "--plain-member")}
    if baseline is not None:
        programs["baseline"] = member_program(baseline)
    with tempfile.TemporaryDirectory(prefix="raft-commit-") as directory:
        async with contextlib.AsyncExitStack() as stack:
            clusters = {
                name: await stack.enter_async_context(
                    LocalCluster(Path(directory) / name, program=program, leads=False)
                )
                for name, program in programs.items()
            }
            rows = await measure_commits(clusters, seconds)
        async with LocalCluster(Path(directory) / "kills") as cluster:
            await cluster.acked_after(0.0, COMMIT_TIMEOUT_S)
            gaps = await measure_kills(cluster, kills)
    summary = {
        "kills": kills,
        "p50_ms": quantile(gaps, 0.5),
        "p99_ms": quantile(gaps, 0.99),
        "max_ms": max(gaps, default=0),
    }
    summary = {name: round(value, 1) for name, value in summary.items()}
    if as_json:
        print(json.dumps({"load_average": os.getloadavg()[0], "commits": rows, "kill_to_commit": summary}))
    else:
        print(f"kill -9 of the leader → next commit: {summary}  (load average {os.getloadavg()[0]:.1f})")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--plain-member"]:
        run_plain_member(Path(sys.argv[2]))
        sys.exit()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--seconds",
        type=float,
        default=4.0,
        help="duration of load per entry size and channel, in seconds (default: %(default)s)",
    )
    parser.add_argument("--kills", type=int, default=20, help="number of leader kills (default: %(default)s)")
    parser.add_argument("--baseline", type=Path, metavar="CHECKOUT", help="also measure this checkout's Raft")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    arguments = parser.parse_args()
    asyncio.run(main(arguments.seconds, arguments.kills, arguments.baseline, arguments.json))
