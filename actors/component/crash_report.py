"""Crashes in native code: the dying process writes its Python stack to a file, and its successor logs that.

LMDB trusts its file, so a damaged page or a bad sector can kill the process at every start. After a crash in the
database, the chain store is therefore marked for repair. Any other death may be due to the transaction that the process
was building with (`transaction_crashes`).
"""

import faulthandler
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from flashblocks.tracing.logs import Logger

CRASH_FILE = "crash-report.txt"
DATABASE_MODULE = "execution/chain/database.py"
DAMAGE_MARKER = "chain/DAMAGED"  # as in `execution.chain.persistence`, which most components never import
TRANSACTION_MARKER = "executing.bin"  # as in `transaction_crashes`, likewise


def record_crashes(settings: Mapping[str, Any], log: Logger) -> None:
    """Report how the component's previous process crashed, and record a crash of this one. Needs a data directory."""
    if not settings.get("data_dir"):
        return
    data_dir = Path(settings["data_dir"])
    path = data_dir / CRASH_FILE
    with suppress(OSError):  # the component itself reports a failing disk
        report = read_crash_report(data_dir)
        if report:
            log.error("the previous process crashed", report=report)
        innermost = next((line for line in report.splitlines() if line.startswith("  File ")), "")
        if DATABASE_MODULE in innermost:
            (data_dir / TRANSACTION_MARKER).unlink(missing_ok=True)  # the disk's fault, not the transaction's
            (data_dir / DAMAGE_MARKER).write_text(f"the database crashed the process ({report.splitlines()[0]})\n")
        if (data_dir / TRANSACTION_MARKER).exists():
            from flashblocks.actors.component.transaction_crashes import settle_marker

            settle_marker(data_dir, report)
        data_dir.mkdir(parents=True, exist_ok=True)
        faulthandler.enable(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644), all_threads=False)


def read_crash_report(data_dir: Path) -> str:
    """Return the report of a component that has crashed and not restarted yet, or else an empty string."""
    try:
        return (data_dir / CRASH_FILE).read_text(errors="replace")
    except OSError:
        return ""
