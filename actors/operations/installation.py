"""Inspects an installation before a rollout starts processes from it.

    PYTHON -P -m flashblocks.actors.operations.installation

Loads every component and prints the `Installation` as JSON. Other releases read that, so fields may only be added.
"""

import os
import pkgutil
import subprocess
import sys
from importlib import metadata

import msgspec

from flashblocks.actors.cluster import ray_actor
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.actors.component.version import VERSION, Version
from flashblocks.wire.protocol import STOP_STEPS

MODULE = "flashblocks.actors.operations.installation"
CONTROLLER = "flashblocks.actors.hosts.controller:Controller"
INSPECT_S_MAX = 120.0
NICENESS = 10  # the chain runs on the same host


class Installation(msgspec.Struct, frozen=True):
    """The versions that decide whether an installation can join a running cluster."""

    version: Version
    python: str
    ray: str


def own_installation() -> Installation:
    """Return the versions of this process."""
    return Installation(VERSION, "{}.{}".format(*sys.version_info), metadata.version("ray"))


def inspect_installation(_: HostPaths, python: str) -> object:
    """Return the encodable `Version` that *python* has. Raise `ClusterError` if it cannot run in this host's Ray."""
    if not (os.path.isfile(python) and os.access(python, os.X_OK)):
        raise ClusterError(f"{python} is not an executable file; pass an interpreter, such as /opt/new/bin/python")
    try:
        done = subprocess.run(
            [python, "-P", "-m", MODULE],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=INSPECT_S_MAX,
            check=False,
        )
        found = msgspec.json.decode(done.stdout.strip().rpartition(b"\n")[2], type=Installation)
    except subprocess.TimeoutExpired:
        raise ClusterError(f"{python} did not load flashblocks within {INSPECT_S_MAX:.0f} s") from None
    except msgspec.DecodeError:
        raise ClusterError(_describe_failure(python, done.stderr.decode(errors="replace"))) from None
    own = own_installation()
    for name, theirs, ours in (("Python", found.python, own.python), ("Ray", found.ray, own.ray)):
        if theirs != ours:
            raise ClusterError(f"{python} has {name} {theirs}, but the cluster runs {ours}; to change it, {STOP_STEPS}")
    return msgspec.to_builtins(found.version)


def _describe_failure(python: str, stderr: str) -> str:
    reason = stderr.strip().rpartition("\n")[2] or "it printed no version"
    return f"{python} cannot load flashblocks: {reason}"


def read_start_error(host: HostPaths, pid_file: str) -> str:
    """Return why the component with this pid file last failed to start, or "" if it has started since."""
    return ray_actor.read_start_error(host.run_dir / PID_FILES_DIRECTORY / pid_file)


def main() -> None:
    """Load every component, then print this installation's versions."""
    os.nice(NICENESS)
    for location in (*COMPONENTS.values(), CONTROLLER):
        pkgutil.resolve_name(location)
    print(msgspec.json.encode(own_installation()).decode())


if __name__ == "__main__":
    main()
