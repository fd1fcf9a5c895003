"""Operator switches: settings that are changed by RPC while a component runs, and that survive its restart.

Each component keeps its switches in one small JSON file in its data directory. The file holds only the switches that
differ from their defaults, and is absent if none does.
"""

import asyncio
import threading
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.tracing.logs import Logger
from flashblocks.wire.durable import make_directory, sync_directory, write_file
from flashblocks.wire.files import FileError, read_json
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

SWITCHES_FILE_SUFFIX: Final = "-switches.json"
MINER_METHODS: Final = frozenset(("miner_setExtra", "miner_setGasPrice", "miner_setGasLimit", "miner_setMaxDASize"))
CONDUCTOR_USER_AGENT: Final = "flashblocks-conductor"
CONDUCTOR_USER_AGENTS: Final = (CONDUCTOR_USER_AGENT, "Go-http-client")
"""Prefixes of the User-Agent headers of our conductor and of upstream's op-conductor."""
"""Identifies a conductor's calls to methods that operators use too. Such a call sets no switch."""


class Switches(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of a component's switches. Every field has a default, which means "not set"."""


class SwitchNotSaved(RpcError):
    """A switch is in effect, but could not be written to disk."""


class SwitchStore[S: Switches]:
    """The current switches of one component, loaded from `data_dir`. An empty `data_dir` stores nothing.

    Raises:
        FileError: If the file is damaged. Starting without it could restart a chain that an operator has halted.
    """

    def __init__(self, kind: type[S], data_dir: str, component: str, log: Logger) -> None:
        self._path = Path(data_dir, component + SWITCHES_FILE_SUFFIX) if data_dir else None
        self._log = log
        self._write_lock = threading.Lock()
        self.current = kind() if self._path is None else _load(kind, self._path)
        self._saved = self.current
        if restored := self.describe():
            log.warning("operator switches restored", switches=restored, path=str(self._path))

    def describe(self) -> dict[str, Any]:
        """Return the switches that are set, as JSON values by name."""
        described: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(self.current))
        unset = type(self.current)()  # msgspec omits a tuple only if it is the default object itself
        return {name: each for name, each in described.items() if getattr(self.current, name) != getattr(unset, name)}

    async def update(self, **changes: Any) -> None:
        """Change `current` immediately, and return once the change is on disk. Raises SwitchNotSaved."""
        previous = self.current
        self.current = msgspec.structs.replace(previous, **changes)
        if self._path is None or self.current == previous == self._saved:
            return
        try:
            await asyncio.to_thread(self._save, self._path)
        except OSError as error:
            self._log.error("failed to save operator switches", path=str(self._path), error=str(error))
            message = f"the change is in effect, but a restart would undo it: cannot write {self._path}"
            raise SwitchNotSaved(SERVER_ERROR, f"{message}: {error.strerror}") from None

    def _save(self, path: Path) -> None:
        # Reading `current` under the lock lets the newest value win, in whichever order the threads run.
        with self._write_lock:
            switches = self.current
            make_directory(path.parent)
            if switches == type(switches)():
                path.unlink(missing_ok=True)
                sync_directory(path.parent)
            else:
                write_file(path, msgspec.json.encode(switches) + b"\n")
            self._saved = switches


def _load[S: Switches](kind: type[S], path: Path) -> S:
    try:
        return msgspec.convert(read_json(path), kind)
    except FileNotFoundError:
        return kind()
    except FileError as error:
        problem = str(error)
    except msgspec.ValidationError as error:
        problem = f"{path}: {error}"
    raise FileError(
        f"the file of operator switches is damaged: {problem}. Correct it, or delete it to start with no switch set"
    )
