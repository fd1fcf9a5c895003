"""Watch the components that are migrating or importing their chain, which may take longer than a start is allowed."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.progress import ProgressWriter
from flashblocks.actors.component.startup_progress import PROGRESS_FILE, StartupProgress, read_progress

PREPARING_EVENT = "preparing"
POLL_S = 1.0


def read_preparations(data_dir: Path) -> dict[str, StartupProgress]:
    """Return the progress that the components in a cluster's data directory report, by actor name."""
    directories = (path.parent for path in data_dir.glob(f"*/*/{PROGRESS_FILE}"))
    return {str(each.relative_to(data_dir)): found for each in directories if (found := read_progress(each))}


def extend_deadline(deadline: asyncio.Timeout, seconds: float) -> None:
    """Let a timeout expire `seconds` from now, unless it has expired."""
    if not deadline.expired():
        deadline.reschedule(asyncio.get_running_loop().time() + seconds)


def event_details(name: str, progress: StartupProgress) -> dict[str, Any]:
    """Return the fields of a component's `PREPARING_EVENT`."""
    return {"component": name, "task": progress.task, "percent": progress.percent}


@asynccontextmanager
async def watching_preparations(
    data_dir: Path, deadline: asyncio.Timeout, timeout_s: float, events: ProgressWriter
) -> AsyncIterator[None]:
    """Emit an event for each new report, and restart the `deadline` of `timeout_s` with it."""
    seen = read_preparations(data_dir)  # left behind by killed processes

    async def watch() -> None:
        while True:
            await asyncio.sleep(POLL_S)
            for name, progress in read_preparations(data_dir).items():
                if seen.get(name) != progress:
                    seen[name] = progress
                    extend_deadline(deadline, timeout_s)
                    events.emit(PREPARING_EVENT, **event_details(name, progress))

    watcher = asyncio.create_task(watch())
    try:
        yield
    finally:
        watcher.cancel()
