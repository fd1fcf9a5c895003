"""The steps of a rollout after `ray up`, which replaces the installation from which the cluster is running.

The relay runs them, so they work with agents and a controller of any release.
"""

import os
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.placement import read_hosts
from flashblocks.actors.hosts import ray_cluster

# The paths of cluster-setup.sh.
VENV = "~/.flashblocks/venv"
SOURCE = "~/.flashblocks/source"
INSTALLED_HASH = "tree"

RESPONSE_S_MAX = 20.0
RESTART_S_MAX = 120.0
POLL_S = 0.2


def read_setups(_: str, hosts: Sequence[str], pythons: Sequence[str]) -> dict[str, Any]:
    """Return an encodable `Setup` for each of *hosts* that responds."""
    return ray_cluster.ask_hosts(hosts, _make_setup_reader(), pythons, RESPONSE_S_MAX)


def read_head_setup(name: str, pythons: Sequence[str]) -> Any:
    """Return the head's encodable `Setup`, or None if it does not respond."""
    heads = [host.address for host in read_hosts(ray_cluster.nodes()) if host.head]
    if ray_cluster.own_address() in heads:  # its Ray has just restarted, and may be slow to run a task
        try:
            return _make_setup_reader()(pythons)
        except OSError, RuntimeError:  # this user has no usable home directory, as in some containers
            return None
    return next(iter(read_setups(name, heads, pythons).values()), None)


def _make_setup_reader() -> Callable[[Sequence[str]], dict[str, Any]]:
    """Return a nested function, whose code Ray sends. It must not use this package, which pip may be replacing."""

    def read(pythons: Sequence[str]) -> dict[str, Any]:
        def words(path: Path) -> list[str]:
            try:
                return path.read_text().split()
            except OSError:
                return []

        venv = Path(VENV).expanduser()
        return {
            "is_managed": Path(SOURCE).expanduser().exists(),
            "python": str(venv / "bin/python"),
            "matching": [each for each in pythons if Path(each).parent.resolve() == (venv / "bin").resolve()],
            "tree": "".join(words(venv / INSTALLED_HASH)[:1]),
        }

    return read


def restart_agents_and_controller(name: str) -> None:
    """Have Ray restart the agents of the cluster *name*, and then its controller, so that they load the new code."""
    controller, agents, _ = ray_cluster.actors_by_role(name)
    _restart({f"the agent on {address}": agent for address, agent in agents.items()})
    if controller is not None:
        _restart({"the controller": controller})


def _restart(actors: Mapping[str, Any]) -> None:
    def read_pids() -> dict[str, int]:
        return ray_cluster.call_all(actors, "__ray_call__", lambda _: os.getpid(), timeout_s=RESPONSE_S_MAX)

    old = read_pids()
    actors = {name: actors[name] for name in old}  # Ray restarts the others when their hosts return
    for actor in actors.values():
        ray_cluster.restart_actor(actor)
    deadline = time.monotonic() + RESTART_S_MAX
    while waiting := actors.keys() - {name for name, pid in read_pids().items() if pid != old[name]}:
        if time.monotonic() > deadline:
            raise ClusterError(f"{', '.join(sorted(waiting))} did not restart within {RESTART_S_MAX:.0f} s")
        time.sleep(POLL_S)
