"""Reads a starting cluster's progress events and formats them for the terminal."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any

from flashblocks.actors.cluster.preparation import PREPARING_EVENT
from flashblocks.actors.cluster.storage.stored_cluster import NOTE_EVENT
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.hosts.start import MultiHostClusterHandle
from flashblocks.actors.local.start import LocalClusterHandle
from flashblocks.cli.output import CommandError

PROGRESS_POLL_S = 0.05
PREPARING_LINE_EVERY_S = 10.0
SERVING_LINE_EVERY_S = 1.0
REPLAY_WINDOW_S = 0.5
"""Flashblocks of the previous run are replayed within this time after subscribing."""


class StartProgress:
    """Formats progress events as output lines."""

    def __init__(self, show: Callable[[str], None]) -> None:
        self._show = show
        self.notes: list[str] = []
        """What the start says about its options, to be printed where the progress lines do not bury it."""
        self._total = 0
        self._up: set[str] = set()
        self._quiet_until_s: dict[str, float] = {}  # by component, and "" for their count

    def add(self, event: Mapping[str, Any]) -> None:
        """Print the line for one event. Unknown events are ignored."""
        kind = event["event"]
        after = f"{event['after_s']:6.1f} s"
        if kind == NOTE_EVENT:
            self.notes.append(event["text"])
        elif kind == "starting":
            self._total = event["components"]
            self._show(f"{after}  starting Ray for {self._total} actors")
        elif kind == "joining":
            self._show(f"{after}  joining Ray at {event['address']}")
        elif kind == "waiting":
            self._show(f"{after}  waiting for {event['lacking']} to join Ray")
        elif kind == "placed":
            self._show(f"{after}  on {len(event['hosts'])} hosts: {', '.join(event['hosts'])}")
            for remark in event["remarks"]:
                self._show(f"          {remark}")
        elif kind == "keeper-up":
            self._total = event["components"]
            self._show(f"{after}  controller running on {event['address']}; starting {self._total} actors")
        elif kind == "going-on-without":
            self._show(f"{after}  continuing without unresponsive hosts: {', '.join(event['hosts'])}")
        elif kind == "ray-up":
            self._show(f"{after}  Ray is up")
        elif kind == "ray-again":
            how = " with unmodified Ray" if event.get("unmodified") else ""
            self._show(f"{after}  Ray did not start ({event['error']}); retrying{how}")
        elif kind == "chain-prepared":
            self._show(f"{after}  chain {event['chain_id']}, genesis {event['genesis_hash']}")
        elif kind == "awaited":
            self._show(f"{after}  waiting for external {event['component']}; start it with:\n{event['command']}")
        elif kind == PREPARING_EVENT and event["after_s"] >= self._quiet_until_s.get(event["component"], 0):
            self._quiet_until_s[event["component"]] = event["after_s"] + PREPARING_LINE_EVERY_S
            self._show(f"{after}  {event['component']}: {event['task']}, {event['percent']} %")
        elif kind == "component-up":
            self._up.add(event["component"])
            if len(self._up) == self._total or event["after_s"] >= self._quiet_until_s.get("", 0):
                self._quiet_until_s[""] = event["after_s"] + SERVING_LINE_EVERY_S
                self._show(f"{after}  {self.summary()}")
        elif kind == "component-ended":
            reason = event.get("why") or "see its log"
            self._show(f"{after}  {event['component']} exited ({reason}); Ray is restarting it")
        elif kind == "ray-lost":
            self._show(f"{after}  Ray's {event['process']} exited: {event['remark']}")

    def summary(self) -> str:
        """Return how many components are serving, as text."""
        return f"{len(self._up)} of {self._total} components are serving"


async def progress_events(cluster: LocalClusterHandle | MultiHostClusterHandle) -> AsyncIterator[Mapping[str, Any]]:
    """Yield the cluster's progress events as they are written. Raise `CommandError` when the cluster exits."""
    while True:
        ended = cluster.has_exited()
        for event in cluster.progress.read_new():
            yield event
        if ended:
            raise CommandError(with_host_problems("the cluster exited during startup"))
        await asyncio.sleep(PROGRESS_POLL_S)


class FirstFlashblockDetector:
    """Detects this run's first flashblock. A resumed chain first replays flashblocks of the previous run."""

    def __init__(self, resumed: bool) -> None:
        self._resumed = resumed
        self._first_by_epoch: dict[int, float] = {}

    def on_flashblock(self, epoch: int, at: float) -> float | None:
        """Record a flashblock. Return the arrival time of this run's first one, or None if not yet known.

        A new run is recognized by its new leader epoch.
        """
        first = self._first_by_epoch.setdefault(epoch, at)
        is_new = not self._resumed or len(self._first_by_epoch) > 1 or at - first > REPLAY_WINDOW_S
        return first if is_new else None
