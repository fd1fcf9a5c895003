"""The files in which a `CrashGuard` outlives its process: the marker, which is mapped into memory, and the records.

A failing disk costs only the memory of earlier processes, so these functions ignore its errors.
"""

import mmap
import time
from contextlib import suppress
from pathlib import Path

import msgspec

from flashblocks.actors.component.host_health import count_out_of_memory_kills
from flashblocks.builder.crash_guard import MARKER_BYTES, CrashGuard, CrashRecords, record_failure
from flashblocks.wire.durable import write_file

MARKER_FILE = "executing.bin"
RECORDS_FILE = "transaction-crashes.bin"
RECORDS_MAX = 16_384
RECORDS_LIFETIME_S = 3600.0  # since the last change; after an upgrade, the transaction may work
GUARD_FRAME = f" in {CrashGuard.run_marked.__name__}\n"
COUNTER_BYTES = 8  # the marker is followed by the machine's count of out-of-memory kills when it was created


def open_crash_guard(data_dir: Path) -> CrashGuard:
    """Return the guard of a new process. Call `settle_marker` first."""
    records = read_records(data_dir)
    marker = None
    with suppress(OSError):
        # A sparse file would kill the process when the disk is full.
        content = bytes(MARKER_BYTES) + count_out_of_memory_kills().to_bytes(COUNTER_BYTES)
        write_file(data_dir / MARKER_FILE, content, durable=False)
        with open(data_dir / MARKER_FILE, "r+b") as file:
            marker = mmap.mmap(file.fileno(), 0)
    return CrashGuard(marker, records, lambda: _write_records(data_dir, records))


def settle_marker(data_dir: Path, crash_report: str) -> None:
    """Add the death of the previous process to the records, if it was building with a transaction."""
    marker = _read(data_dir / MARKER_FILE)
    died: CrashRecords = {}
    record_failure(died, marker, None)
    if died:
        records = read_records(data_dir)
        record_failure(records, marker, _crash_cause(marker, crash_report))
        _write_records(data_dir, records)
        with suppress(OSError):
            (data_dir / MARKER_FILE).unlink()


def read_crashing_transactions(data_dir: Path, crash_report: str) -> list[bytes]:
    """Return the hashes of the transactions that crashed another client, even if it has not restarted yet."""
    marker = _read(data_dir / MARKER_FILE)  # first, because `settle_marker` moves it to the records
    records = read_records(data_dir)
    if cause := _crash_cause(marker, crash_report):
        record_failure(records, marker, cause)
    return [tx_hash for tx_hash, record in records.items() if record.crashes or record.drop_reason]


def read_records(data_dir: Path) -> CrashRecords:
    """Return the stored records, unless they are outdated or damaged."""
    path = data_dir / RECORDS_FILE
    with suppress(OSError, msgspec.DecodeError):
        if time.time() - path.stat().st_mtime < RECORDS_LIFETIME_S:
            return msgspec.msgpack.decode(path.read_bytes(), type=CrashRecords)
    return {}


def _write_records(data_dir: Path, records: CrashRecords) -> None:
    newest = dict(list(records.items())[-RECORDS_MAX:])
    with suppress(OSError):
        write_file(data_dir / RECORDS_FILE, msgspec.msgpack.encode(newest), durable=False)


def _crash_cause(marker: bytes, crash_report: str) -> str | None:
    """Return why the process died, or None without evidence that the marked work was the cause."""
    if GUARD_FRAME in crash_report:  # the report has only the stack of the thread that received the signal
        return crash_report.splitlines()[0].removeprefix("Fatal Python error: ")
    if not crash_report and count_out_of_memory_kills() > int.from_bytes(marker[MARKER_BYTES:]):
        return "out of memory"
    return None


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""
