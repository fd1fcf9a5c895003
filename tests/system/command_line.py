"""Helpers that run the real `flashblocks` command against the system tests' cluster."""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from flashblocks.actors.cluster.run_directory import run_root

NAME = f"sys-{os.getpid()}"
COMMAND_S_MAX = 240.0
FLASHBLOCKS = Path(sys.executable).with_name("flashblocks")


def flashblocks(
    *arguments: str, root: Path, check: bool = True, timeout_s: float = COMMAND_S_MAX
) -> subprocess.CompletedProcess[str]:
    """Run the `flashblocks` command in a subprocess, with `root` as its run directory root."""
    environment = {**os.environ, "FLASHBLOCKS_RUN_ROOT": str(root)}
    done = subprocess.run(
        [FLASHBLOCKS, *arguments], env=environment, capture_output=True, text=True, timeout=timeout_s, check=False
    )
    assert not check or done.returncode == 0, f"flashblocks {' '.join(arguments)}: {done.stdout}{done.stderr}"
    return done


class Cluster(NamedTuple):
    """A running cluster, with methods that run CLI commands against it."""

    name: str
    root: Path
    endpoints: dict[str, Any]
    notices: str
    """What `up` printed to stderr."""

    def run(self, *arguments: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command on this cluster."""
        return flashblocks(*arguments, "--name", self.name, root=self.root, check=check)

    def json(self, *arguments: str) -> Any:
        """Run a command with `--json` and parse its output."""
        return json.loads(self.run(*arguments, "--json").stdout)


@contextmanager
def running_cluster(*options: object, name: str = NAME) -> Iterator[Cluster]:
    """Run a cluster with these options of `up`, and verify afterwards that it left no files behind."""
    root = run_root()
    try:
        up = flashblocks("up", "--name", name, "--detach", "--json", *map(str, options), root=root)
        yield Cluster(name, root, json.loads(up.stdout), up.stderr)
    finally:
        down = flashblocks("down", "--name", name, root=root, check=False)
    left = [str(path) for path in (root / name).rglob("*")]
    assert not (root / name).exists() and not down.returncode, f"{down.stdout}{down.stderr} left behind: {left}"
