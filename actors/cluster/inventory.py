"""Which installation each component of a running cluster comes from. Rollouts change it."""

import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from flashblocks.actors.cluster.plan import ComponentPlan


class Installations(msgspec.Struct, frozen=True):
    """Installations, each named by the path of its Python interpreter. An empty path means Ray's own."""

    default: str = ""
    moved: dict[str, str] = {}  # by actor name: the components that an unfinished rollout has restarted

    def of(self, actor_name: str) -> str:
        """Return the installation of an actor."""
        return self.moved.get(actor_name, self.default)

    def with_moved(self, actor_names: Collection[str], python: str) -> Installations:
        """Return the installations after these actors have moved to *python*."""
        return Installations(self.default, self.moved | dict.fromkeys(actor_names, python))


def runtime_env_for(python: str) -> dict[str, Any]:
    """Return the Ray runtime environment that starts an actor with *python*, also whenever Ray restarts it."""
    return {"py_executable": shlex.quote(python)} if python else {}


class ComponentProcess(msgspec.Struct, frozen=True, kw_only=True):
    """A component and its current process."""

    name: str  # the actor name
    instance: str
    component: str
    host: str
    python: str
    pid: int
    serving: bool
    pid_file: str


class Inventory(msgspec.Struct, frozen=True, kw_only=True):
    """The response to the request "inventory"."""

    components: list[ComponentProcess]
    python: str  # the installation of new components
    is_settled: bool = True  # False while a controller that has just started may still restart components


def take_inventory(
    plan: Sequence[ComponentPlan],
    installations: Installations,
    processes: Mapping[str, tuple[int, bool]],
    *,
    is_settled: bool = True,
) -> Any:
    """Return the encodable `Inventory` of *plan*. *processes* holds (pid, serving) by actor name."""
    components = []
    for each in plan:
        pid, serving = processes.get(each.actor_name, (0, False))
        components.append(
            ComponentProcess(
                name=each.actor_name,
                instance=each.instance,
                component=each.component,
                host=each.host,
                python=installations.of(each.actor_name) or sys.executable,
                pid=pid,
                serving=serving,
                pid_file=each.pid_file_name,
            )
        )
    python = installations.default or sys.executable
    return msgspec.to_builtins(Inventory(components=components, python=python, is_settled=is_settled))
