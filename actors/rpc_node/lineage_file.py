"""The file that says which rewinds an rpc-node's stored chain reflects.

It may lag behind the chain: a rewind that is applied twice only costs the import of the later blocks. It must never be
ahead, so the chain is synced first, and the file counts only while the block log is at least as long as it was then.
"""

from pathlib import Path

import msgspec

from flashblocks.execution.chain.store import ChainStore, StoreError
from flashblocks.tracing.logs import Logger
from flashblocks.wire.durable import write_file
from flashblocks.wire.lineage import Lineage

LINEAGE_FILE = "lineage.json"


class _Content(Lineage, frozen=True):
    log_end: int = 0


class LineageFile:
    """Reads and writes the file. `stored` is its content, or None if it is missing or damaged."""

    def __init__(self, data_dir: Path, store: ChainStore, log: Logger) -> None:
        self._path = data_dir / LINEAGE_FILE
        self._store = store
        self._log = log
        self.stored: Lineage | None = None
        try:
            content = msgspec.json.decode(self._path.read_bytes(), type=_Content)
            self.stored = Lineage(content.rewind_epoch, content.era, content.rewinds)
            if store.end < content.log_end:  # damage may have brought discarded blocks back
                self.stored = Lineage()
                self.write(self.stored)  # before the log grows again
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            log.warning("ignoring a damaged file", path=str(self._path), error=str(error))

    def is_behind(self, lineage: Lineage) -> bool:
        """Return whether the file lacks a rewind of `lineage`."""
        return self.stored is None or self.stored.rewind_epoch != lineage.rewind_epoch

    def write(self, lineage: Lineage) -> None:
        """Record that the chain reflects the rewinds of `lineage`. A failure is logged."""
        try:
            content = _Content(lineage.rewind_epoch, lineage.era, lineage.rewinds, log_end=self._store.end)
            self._store.sync()
            write_file(self._path, msgspec.json.encode(content))
            self.stored = lineage
        except (OSError, StoreError) as error:
            self._log.warning("failed to record the applied rewinds", path=str(self._path), error=str(error))
