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

LIBRARY_USERS = (
    "actors/links actors/websocket_proxy actors/rollup_boost actors/builder/test_sockets.py actors/component "
    "cli/audit/test_audit.py cli/test_stream.py cli/test_libraries.py fuzz wire tracing replicated_state "
    "raft/test_channel.py execution/evm execution/primitives execution/state"
)

DRILLS_CODE = "chaos/checking chaos/drills chaos/faults chaos/chain.py chaos/cli.py chaos/runner.py"
UPGRADES_CODE = "actors/operations flashblocks/wire flashblocks/replicated_state raft"
HOSTS_CODE = "actors/hosts cluster.yaml cluster-setup.sh"
CONTAINERS_CODE = "Dockerfile .dockerignore compose.yaml docs/kuberay.yaml actors/hosts requirements.lock"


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
    code: str = ""
    """The paths, besides those of its tests, whose change makes GitHub run a suite of the release tier."""

    def selection(self) -> list[str]:
        """Return the pytest arguments that select the suite's tests."""
        words = ["-m", f"{'not release' if self.repeats else TIERS[self.tier]} and {self.needs}"]
        if self.paths or self.repeats:
            return [*words, *(f"tests/{path}" for path in self.paths.split())]
        words += [f"--ignore=tests/{path}" for path in self.paths_of_peers()]
        return words if self.needs == IN_PROCESS else [*words, f"--files-with={self.needs}"]

    def paths_of_peers(self) -> list[str]:
        peers = [each for each in SUITES if (each.tier, each.needs, each.repeats) == (self.tier, self.needs, False)]
        return [path for each in peers for path in each.paths.split()]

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
    Suite("execution", "release", IN_PROCESS, "execution", code="flashblocks/execution"),
    Suite("simulator", "release", IN_PROCESS, "chaos/simulation raft", code="chaos/simulation raft"),
    Suite("cluster", "release", CLUSTER, code="actors/cluster actors/local cli examples tracing"),
    Suite(
        "drills",
        "release",
        CLUSTER,
        "system/test_drill_catalogue.py system/test_drills.py system/test_fault_effects.py",
        code=DRILLS_CODE,
    ),
    Suite("earlier-releases", "release", CLUSTER, "system/test_rollout.py", code=UPGRADES_CODE),
    Suite("manual", "release", CLUSTER, "docs benchmarks", code="docs benchmarks"),
    Suite("aws", "release", CLUSTER, "aws", environment=".venvs/aws", code=f"{HOSTS_CODE} docs/cluster-aws.yaml"),
    Suite("deployment", "release", CLUSTER, "deployment", code=CONTAINERS_CODE),
    Suite("hosts", "release", HOSTS, code=f"{HOSTS_CODE} actors/operations chaos/faults tests/hosts"),
    Suite(
        "installation",
        "release",
        HOSTS,
        "hosts/test_installation.py hosts/test_documented_commands.py",
        code=f"{HOSTS_CODE} setup.py",
    ),
    Suite("second-day", "release", HOSTS, "hosts/test_second_day.py", code=f"{HOSTS_CODE} actors/operations"),
    Suite("stalls", "release", IN_PROCESS, repeats=True, options=("--stalls",)),
    Suite(
        "lowest", "release", IN_PROCESS, LIBRARY_USERS, repeats=True, environment=".venvs/lowest", code="pyproject.toml"
    ),
    Suite(
        "lowest-cluster",
        "release",
        CLUSTER,
        "cli/pytest_plugin/test_pytest_plugin.py",
        repeats=True,
        environment=".venvs/lowest",
    ),
    Suite("newest", "release", CLUSTER, "test_newest_dependencies.py", code="pyproject.toml"),
    Suite("upstream", "release", CLUSTER, "upstream system/test_external_binaries.py"),
    Suite("soak", "release", CLUSTER, "soak", code="chaos/soak.py chaos/soak_resources.py chaos/schedules"),
    Suite("soak-simulator", "release", IN_PROCESS, "soak"),
)
BY_NAME = {each.name: each for each in SUITES}

GATE = (
    *(BY_NAME[name] for name in ("simulator", "components", "lowest", "lowest-cluster", "newest")),
    Suite("pages", "release", CLUSTER, "docs"),
    Suite("rollouts", "release", CLUSTER, "system/test_rollout.py"),
    BY_NAME["installation"],
    Suite(
        "hosts-rollout",
        "release",
        HOSTS,
        "hosts/test_upgrade_and_stop.py",
        options=("-k", "another_build or release_0_8"),
    ),
    Suite("wheel", "release", HOSTS, "hosts/test_tutorial.py"),
)
"""What `make gate` runs after `.ci/run`. The four new names are parts of `manual`, `earlier-releases` and `hosts`."""
