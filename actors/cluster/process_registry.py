"""The processes of a cluster's components and the causes of their restarts, for the supervisor and the controller."""

import time
from collections import deque
from collections.abc import Collection, Container, Sequence

import msgspec

from flashblocks.actors.cluster.plan import ComponentPlan
from flashblocks.actors.component.host_health import count_out_of_memory_kills

OUT_OF_MEMORY = "the kernel killed it for lack of memory"
EXIT_AFTER_KILL_S_MAX = 5.0
KILLS_MAX = 100


class Restarts(msgspec.Struct, frozen=True):
    """How often a component has been restarted. The field names are keys of ``endpoints.json``."""

    restarts: int = 0  # for any reason
    planned_restarts: int = 0
    out_of_memory_kills: int = 0


class ProcessRegistry:
    """The pids, serving states and restart counts of the components in a plan, by actor name. It does no I/O."""

    def __init__(self, plan: Sequence[ComponentPlan]) -> None:
        self.plan = plan
        self.pids: dict[str, int] = {}
        self.serving: set[str] = set()
        self.restarts: dict[str, Restarts] = {}
        self._last_pids: dict[str, int] = {}  # the last nonzero pid of each actor
        self._planned: set[str] = set()

    @property
    def all_serving(self) -> bool:
        """Whether every component is serving."""
        return len(self.serving) == len(self.plan)

    @property
    def all_reported(self) -> bool:
        """Whether every component has a recorded pid, even if that is 0."""
        return len(self.pids) == len(self.plan)

    def set_plan(self, plan: Sequence[ComponentPlan]) -> None:
        """Replace the plan, and forget the components that it no longer has."""
        self.plan = plan
        for name in self.pids.keys() - {each.actor_name for each in plan}:
            for names in (self.serving, self._planned):
                names.discard(name)
            for by_name in (self.pids, self._last_pids, self.restarts):
                by_name.pop(name, None)

    def expect_restart(self, names: Collection[str]) -> None:
        """Count the next restart of each of these actors as planned."""
        self._planned.update(names)

    def record(self, name: str, pid: int, *, serving: bool = False, killed_for_memory: Container[int] = ()) -> None:
        """Record an actor's process, or 0 if it is unknown. A new pid counts as a restart.

        Args:
            killed_for_memory: The pids of recent processes on its host that the kernel has killed.
        """
        self.pids[name] = pid
        (self.serving.add if serving else self.serving.discard)(name)
        if not pid or (last := self._last_pids.setdefault(name, pid)) == pid:
            return
        before = self.restarts.get(name, Restarts())
        self.restarts[name] = Restarts(
            before.restarts + 1,
            before.planned_restarts + (name in self._planned and last not in killed_for_memory),
            before.out_of_memory_kills + (last in killed_for_memory),
        )
        self._planned.discard(name)
        self._last_pids[name] = pid

    def processes(self) -> dict[str, tuple[int, bool]]:
        """Return (pid, serving) by actor name."""
        return {name: (pid, name in self.serving) for name, pid in self.pids.items()}


class MemoryKills:
    """Attributes the kernel's out-of-memory kills to processes that have just exited.

    Only the kernel's log names the victim, and reading it needs privileges. So each kill that the kernel counts is
    attributed to the first exit that follows it closely.
    """

    def __init__(self) -> None:
        self._count = count_out_of_memory_kills()
        self._seen_at: deque[float] = deque(maxlen=KILLS_MAX)

    def poll(self) -> None:
        """Note the time of new kills. Call this about once a second, so that old kills are not taken for new ones."""
        count = count_out_of_memory_kills()
        self._seen_at.extend([time.monotonic()] * min(count - self._count, KILLS_MAX))
        self._count = count

    def explains_exit(self) -> bool:
        """Return whether a recent kill explains the exit of a process. Each kill explains one exit."""
        self.poll()
        while self._seen_at:
            if time.monotonic() - self._seen_at.popleft() <= EXIT_AFTER_KILL_S_MAX:
                return True
        return False
