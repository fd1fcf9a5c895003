"""Time requests on a development chain, beside anvil and another release, and time the commands that act on it.

    python benchmarks/anvil_race.py [--groups 1] [--anvil PATH] [--baseline OTHER/.venv/bin/flashblocks] [--only TEXT]

All chains run at once, get the same contracts and transactions, and take turns with each request. The tables have the
medians in milliseconds, and this release's time as a multiple of the others'. The history and then the state are
measured at two sizes, of which the second is ten times the first; "growth" compares this release's two times.

anvil's makers publish it on npm, as @foundry-rs/anvil. With --url, the benchmark adds blocks and state to that chain,
and times no commands.
"""

import argparse
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from helpers import Figures
from request_cases import HISTORY, REQUESTS, STATE, WEBSOCKET, Case, DevChain
from timed_client import RequestFailed, TimedClient

from flashblocks.actors.component.own_programs import find_program
from flashblocks.wire.sizes import DEFAULT_GAS_LIMIT
from tests.support.ports import free_ports

FLASHBLOCKS = find_program("flashblocks")
THIS_RELEASE = "this release"
BASELINE = "baseline"
ANVIL = "anvil"
SECTIONS = ("requests", "websocket", "history", "state", "commands")
GROWTH_FACTOR = 10
COMMAND_SAMPLES = 3
COMMAND_S_MAX = 600.0
START_S_MAX = 30.0

type Table = dict[str, Figures]
"""Milliseconds by row and subject."""


class Cluster:
    """A development chain that one release's command runs. Its files are in `directory`."""

    def __init__(self, command: Path, directory: Path) -> None:
        self._command = command
        self._directory = directory
        self.name_option = "--name", directory.name.replace("_", "-")

    def start(self, groups: int) -> str:
        """Start the cluster, and return the URL of its rpc-node."""
        endpoints = self.run("up", "--dev", "--groups", groups, "--no-page", "--detach", "--json", *self.name_option)
        return json.loads(endpoints)["rpc"]["http"]

    def run(self, *words: object, check: bool = True) -> str:
        """Run a command, and return its output."""
        return subprocess.run(
            [self._command, *map(str, words)],
            cwd=self._directory,
            env={**os.environ, "FLASHBLOCKS_RUN_ROOT": str(self._directory)},
            stdout=subprocess.PIPE,
            text=True,
            timeout=COMMAND_S_MAX,
            check=check,
        ).stdout


@contextmanager
def run_cluster(command: Path) -> Iterator[Cluster]:
    with tempfile.TemporaryDirectory(prefix="fb-", dir="/tmp") as directory:  # Ray's socket paths must be short
        cluster = Cluster(command.absolute(), Path(directory))
        try:
            yield cluster
        finally:
            cluster.run("down", *cluster.name_option, check=False)


@contextmanager
def run_anvil(command: str) -> Iterator[str]:
    """Run anvil on loopback, and yield its URL."""
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    with tempfile.TemporaryDirectory() as cache:
        words = f"--host 127.0.0.1 --port {port} --gas-limit {DEFAULT_GAS_LIMIT} --silent".split()
        process = subprocess.Popen([command, *words, "--cache-path", cache], start_new_session=True)
        try:
            wait_until_serving(url)
            yield url
        finally:
            os.killpg(process.pid, signal.SIGKILL)  # npm's anvil is a script that starts the binary
            process.wait()


def wait_until_serving(url: str) -> None:
    deadline = time.monotonic() + START_S_MAX
    while True:
        try:
            TimedClient(url).call("eth_chainId")
            return
        except ConnectionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


def time_cases(chains: dict[str, DevChain], cases: Sequence[Case], samples_max: int) -> Table:
    """Run each case on the chains in turn. A chain that fails a case has no figure for it; this release's must not."""
    table: Table = {}
    for case in cases:
        took_ms: dict[str, list[float]] = {subject: [] for subject in chains}
        for _ in range(min(case.samples, samples_max)):
            for subject in list(took_ms):
                chain = chains[subject]
                chain.waited_s = 0.0
                try:
                    case.run(chain)
                    took_ms[subject].append(1000 * chain.waited_s)
                except RequestFailed as error:
                    if subject == THIS_RELEASE:
                        raise
                    print(f"{case.name}: {subject} failed: {error}", file=sys.stderr)
                    del took_ms[subject]
        table[case.name] = {subject: statistics.median(each) for subject, each in took_ms.items()}
    return table


def time_commands(clusters: dict[str, Cluster], chains: dict[str, DevChain]) -> Table:
    """Run the commands on the clusters in turn. The last ones stop them."""
    table: Table = {}

    def add_row(name: str, samples: int, words: Callable[[str, int], Sequence[object]], is_named: bool = True) -> None:
        took_ms: dict[str, list[float]] = {subject: [] for subject in clusters}
        for sample in range(samples):
            for subject, cluster in clusters.items():
                command = *words(subject, sample), *(cluster.name_option if is_named else ())
                started_at = time.perf_counter()
                cluster.run(*command)
                took_ms[subject].append(1000 * (time.perf_counter() - started_at))
        table[name] = {subject: statistics.median(each) for subject, each in took_ms.items()}

    recent = {subject: chains[subject].send_and_wait(chains[subject].swap()) for subject in clusters}
    add_row("status", COMMAND_SAMPLES, lambda *_: ["status"])
    add_row("backup", COMMAND_SAMPLES, lambda _, sample: ["backup", f"backup-{sample}"])
    add_row("trace of a transaction", COMMAND_SAMPLES, lambda subject, _: ["trace", recent[subject]])
    add_row("down", 1, lambda *_: ["down"])
    add_row("restore", COMMAND_SAMPLES, lambda _, n: ["restore", "backup-0", "--data-dir", f"data-{n}"], is_named=False)
    return table


def print_table(title: str, table: Table, smaller: Table | None = None) -> None:
    """Print the times, this release's ratios to the others and to the `smaller` size, and their geometric means."""
    subjects = list(dict.fromkeys(subject for row in table.values() for subject in row))
    ratios = {
        f"÷ {other}": {name: row[THIS_RELEASE] / row[other] for name, row in table.items() if other in row}
        for other in subjects[1:]
    }
    if smaller:
        ratios["growth"] = {name: row[THIS_RELEASE] / smaller[name][THIS_RELEASE] for name, row in table.items()}
    lines = {title: [*subjects, *ratios]}
    for name, row in table.items():
        figures = [*map(row.get, subjects), *(column.get(name) for column in ratios.values())]
        lines[name] = ["" if figure is None else f"{figure:.2f}" for figure in figures]
    if ratios:
        means = [f"{statistics.geometric_mean(column.values()):.2f}" for column in ratios.values()]
        lines["geometric mean"] = [""] * len(subjects) + means
    for name, cells in lines.items():
        print(f"{name:52}" + "".join(f"{cell:>14}" for cell in cells))
    print(flush=True)


def race(chains: dict[str, DevChain], options: argparse.Namespace) -> None:
    """Print the table of each section of requests."""

    def selected(section: str, cases: Sequence[Case]) -> list[Case]:
        return [case for case in cases if section in options.sections and options.only in case.name]

    for section, cases in ("requests", REQUESTS), ("websocket", WEBSOCKET):
        if chosen := selected(section, cases):
            print_table(section, time_cases(chains, chosen, options.samples))
    for section, cases, grow, size, unit in (
        ("history", HISTORY, DevChain.grow_history, options.blocks, "blocks"),
        ("state", STATE, DevChain.grow_state, options.accounts, "accounts and slots"),
    ):
        smaller = None
        for count in (size, GROWTH_FACTOR * size) if (chosen := selected(section, cases)) else ():
            for chain in chains.values():
                grow(chain, count)
            table = time_cases(chains, chosen, options.samples)
            print_table(f"{section} of {count:,} {unit}", table, smaller)
            smaller = table


def main() -> None:
    """Run the benchmark and print the tables."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n\n")[0])
    parser.add_argument("--groups", type=int, default=1, help="groups of each cluster (default: %(default)s)")
    parser.add_argument("--anvil", default=shutil.which("anvil"), help="path to anvil (default: found on PATH)")
    parser.add_argument("--baseline", type=Path, help="the flashblocks command of another release (default: none)")
    parser.add_argument("--url", help="the rpc-node of a running development chain (default: start a cluster)")
    parser.add_argument("--sections", nargs="+", choices=SECTIONS, default=SECTIONS, help="(default: all)")
    parser.add_argument("--only", default="", help="time only the requests with this text in their name (default: all)")
    parser.add_argument("--samples", type=int, default=99, help="most samples of a request (default: %(default)s)")
    parser.add_argument("--blocks", type=int, default=1_200, help="the shorter history (default: %(default)s)")
    parser.add_argument("--accounts", type=int, default=3_000, help="the smaller state (default: %(default)s)")
    options = parser.parse_args()
    commands = {THIS_RELEASE: None if options.url else FLASHBLOCKS, BASELINE: options.baseline}
    with ExitStack() as stack:
        clusters = {subject: stack.enter_context(run_cluster(each)) for subject, each in commands.items() if each}
        urls = {THIS_RELEASE: options.url} | {subject: each.start(options.groups) for subject, each in clusters.items()}
        if options.anvil:
            urls[ANVIL] = stack.enter_context(run_anvil(options.anvil))
        chains = {subject: DevChain(url, mines_each_transaction=subject == ANVIL) for subject, url in urls.items()}
        print("Swaps in the full block:", ", ".join(f"{name} {len(each.swaps)}" for name, each in chains.items()), "\n")
        race(chains, options)
        if "commands" in options.sections and not options.url:
            print_table("commands", time_commands(clusters, chains))


if __name__ == "__main__":
    main()
