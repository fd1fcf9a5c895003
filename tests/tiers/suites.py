"""The three tiers of tests, and the suites that each consists of. A suite is one pytest run."""

import os
from typing import NamedTuple

TIERS = {
    "quick": "not extended and not release",
    "extended": "extended and not release",
    "release": "release",
}
"""Each tier's marker expression. `make test`, `make test-extended` and `make test-all` run them."""

IN_PROCESS = "not cluster and not hosts"
CLUSTER = "cluster"
HOSTS = "hosts"

CORES = (
    "wire execution replicated_state conductor op_node rollup_boost builder admission ingress rpc_node websocket_proxy"
)
LIBRARY_USERS = (
    "actors/links actors/websocket_proxy actors/rollup_boost actors/builder/test_sockets.py actors/component "
    "cli/test_audit.py cli/test_stream.py cli/test_libraries.py fuzz wire tracing replicated_state "
    "raft/test_channel.py execution/evm execution/primitives execution/state"
)


class Suite(NamedTuple):
    name: str
    tier: str
    needs: str
    paths: str = ""
    """Below `tests/`. Without any, the suite has every test of its tier and needs that no other suite has."""
    repeats: bool = False
    """Whether the suite runs tests of the first two tiers again, under other conditions."""
    environment: str = ""
    """A virtual environment that the Makefile creates. The default is the running one."""
    options: tuple[str, ...] = ()

    def selection(self) -> list[str]:
        """Return the pytest arguments that select the suite's tests."""
        words = ["-m", f"{'not release' if self.repeats else TIERS[self.tier]} and {self.needs}"]
        if self.paths or self.repeats:
            return [*words, *(f"tests/{path}" for path in self.paths.split())]
        peers = [each for each in SUITES if (each.tier, each.needs, each.repeats) == (self.tier, self.needs, False)]
        words += [f"--ignore=tests/{path}" for each in peers for path in each.paths.split()]
        return words if self.needs == IN_PROCESS else [*words, f"--files-with={self.needs}"]

    def scheduling(self) -> list[str]:
        """Return the pytest arguments that say how many tests run at once, and how their progress is shown."""
        if self.needs == IN_PROCESS:  # two workers for each core, because component tests often wait
            return ["-n", str(2 * len(os.sched_getaffinity(0))), "--dist", "worksteal"]
        # One at a time: a starting cluster takes every core, and would cause failovers in another.
        return ["-o", "verbosity_test_cases=2", "-o", "console_output_style=times"]


SUITES = (
    Suite("quick", "quick", IN_PROCESS),
    Suite("quick-cluster", "quick", CLUSTER),
    Suite("extended", "extended", IN_PROCESS),
    Suite("extended-cluster", "extended", CLUSTER),
    Suite("extended-hosts", "extended", HOSTS),
    Suite("components", "release", IN_PROCESS),
    Suite("execution", "release", IN_PROCESS, "execution"),
    Suite("simulator", "release", IN_PROCESS, "chaos/simulation raft"),
    Suite("cluster", "release", CLUSTER),
    Suite("drills", "release", CLUSTER, "system/test_drill_catalogue.py system/test_drills.py"),
    Suite("earlier-releases", "release", CLUSTER, "promises system/test_rollout.py"),
    Suite("manual", "release", CLUSTER, "docs benchmarks"),
    Suite("aws", "release", CLUSTER, "aws", environment=".venvs/aws"),
    Suite("deployment", "release", CLUSTER, "deployment"),
    Suite("hosts", "release", HOSTS),
    Suite("installation", "release", HOSTS, "hosts/test_installation.py hosts/test_documented_commands.py"),
    Suite("second-day", "release", HOSTS, "hosts/test_second_day.py"),
    Suite("stalls", "release", IN_PROCESS, repeats=True, options=("--stalls",)),
    *(
        Suite(python, "release", IN_PROCESS, CORES, repeats=True, environment=f".venvs/{python}")
        for python in ("python3.11", "python3.12", "python3.13", "python3.14")
    ),
    Suite("lowest", "release", IN_PROCESS, LIBRARY_USERS, repeats=True, environment=".venvs/lowest"),
    Suite("lowest-cluster", "release", CLUSTER, "cli/test_pytest_plugin.py", repeats=True, environment=".venvs/lowest"),
    Suite("upstream", "release", CLUSTER, "upstream system/test_external_binaries.py"),
    Suite("soak", "release", CLUSTER, "soak"),
    Suite("soak-simulator", "release", IN_PROCESS, "soak"),
)
