"""The data directory of a simulated production component, which survives a kill as it does on a real disk."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final

from flashblocks.actors.ingress.journal import OutboxJournal
from flashblocks.execution.chain.persistence import ChainPersistence

FILE_OWNERS: Final = (ChainPersistence, OutboxJournal)
"""The classes that keep files open for a component."""


class DataDirectory:
    """A component's files. Each process gets its own copy, so nothing that a dead process does reaches the next one."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._kills = 0

    @property
    def path(self) -> Path:
        """The directory of the current process."""
        return self._root / str(self._kills)

    @contextmanager
    def killing(self, component: object) -> Iterator[None]:
        """Preserve what has been written so far, and close the component's files once its tasks are discarded.

        A simulated kill still runs `finally` blocks and flushes buffers, which SIGKILL does not.
        """
        abandoned = self.path
        self._kills += 1
        if abandoned.exists():
            shutil.copytree(abandoned, self.path, copy_function=shutil.copyfile)
        yield
        for owner in _file_owners(component):
            owner.close()


def _file_owners(component: object) -> Iterator[Any]:
    """Find the FILE_OWNERS among the attributes of a component and of its parts."""
    seen = {id(component)}
    parts = [component]
    while parts:
        for value in getattr(parts.pop(), "__dict__", {}).values():
            if id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, FILE_OWNERS):
                yield value
            elif type(value).__module__.startswith("flashblocks.actors."):
                parts.append(value)
