"""Attribute a client's crashes to the transactions that it was building with, so that none can crash it forever.

While a transaction is executed or assembled, its hash is in the *marker*, a buffer that outlives the process. An
exception or a fatal signal in that work is a *crash*. A death without such evidence is a *kill*, which is usually not
the transaction's fault. Kills count only until the transaction completes, and less for one that may run for long,
because an unrelated kill is likely to hit it.
"""

from collections.abc import Callable, Container, Sequence
from mmap import mmap
from struct import Struct

import msgspec

from flashblocks.execution.chain.store import StoreError
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.transaction import Transaction

CRASHES_MAX = 2
KILLS_MAX = 5
BRIEF_GAS_MAX = 1_000_000
"""Up to this gas limit a transaction runs for milliseconds, so two kills during it are no coincidence."""
CAUSE_CHARACTERS_MAX = 200
KILL_CAUSE = "the process was killed or exited"

MARKED_TRANSACTIONS_MAX = 8_192
_MARKER_HEADER = Struct("<H")  # the number of entries
_MARKER_ENTRY = Struct("<32s?")  # the hash, and whether the work is brief
MARKER_BYTES = _MARKER_HEADER.size + MARKED_TRANSACTIONS_MAX * _MARKER_ENTRY.size


class CrashRecord(msgspec.Struct):
    """The crashes and kills during one transaction, and the cause of the latest."""

    is_brief: bool
    crashes: int = 0
    kills: int = 0
    cause: str = ""

    @property
    def drop_reason(self) -> str | None:
        """Why the transaction must be dropped, or None if it may be executed again."""
        count = self.crashes + self.kills
        if (count if self.is_brief else self.crashes) < CRASHES_MAX and count < KILLS_MAX:
            return None
        return f"it crashed an execution client {count} times ({self.cause})"


CrashRecords = dict[bytes, CrashRecord]


def record_failure(records: CrashRecords, marker: bytes, crash: str | None) -> None:
    """Record a crash with the cause `crash`, or a kill if that is None, for the transactions in a marker.

    If the marker has several, all become suspects and none is dropped: the next attempt tries each on its own.
    """
    count = int.from_bytes(marker[: _MARKER_HEADER.size], "little")
    entries = marker[_MARKER_HEADER.size :][: count * _MARKER_ENTRY.size]
    if len(entries) < count * _MARKER_ENTRY.size:
        return
    for tx_hash, is_brief in _MARKER_ENTRY.iter_unpack(entries):
        is_new = tx_hash not in records
        record = records.setdefault(tx_hash, CrashRecord(is_brief))
        record.is_brief &= is_brief
        if crash is not None and (count == 1 or is_new):
            record.crashes += 1
            record.cause = crash[:CAUSE_CHARACTERS_MAX]
        elif crash is None and count == 1:
            record.kills += 1
            record.cause = record.cause or KILL_CAUSE


class CrashGuard:
    """One client's marker and crash records. The defaults keep both in memory, where they catch only exceptions.

    Args:
        on_change: Called after `records` has changed, possibly in the thread of a long-running transaction.
    """

    def __init__(
        self,
        marker: bytearray | mmap | None = None,
        records: CrashRecords | None = None,
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self.records = {} if records is None else records
        """The suspects, by hash."""
        self.postponed: Container[bytes] = ()
        """The hashes of transactions that this client leaves to another one for now."""
        self._marker = bytearray() if marker is None else marker
        self._on_change = on_change
        self._running: list[bytes] = []  # the entries of each call of `run_marked`; threads may overlap

    def run_marked[T](self, transactions: Sequence[Transaction], work: Callable[[], T], *, may_wait: bool = False) -> T:
        """Return `work()`, and attribute a crash meanwhile to `transactions`. Exceptions propagate.

        Args:
            may_wait: Whether the work can take long even for a transaction with little gas.
        """
        gas_max = 0 if may_wait else BRIEF_GAS_MAX
        entries = b"".join([_MARKER_ENTRY.pack(tx.hash, tx.gas_limit <= gas_max) for tx in transactions])
        self._running.append(entries)
        self._write_marker()
        try:
            return work()
        except StoreError, MissingState:
            raise  # not the transaction's fault
        except BaseException as error:  # a panic in a Rust extension is not an Exception
            record_failure(self.records, _encode_marker(entries), f"{type(error).__name__}: {error}")
            self._on_change()
            raise
        finally:
            self._running.remove(entries)
            self._write_marker()

    def on_completed(self, record: CrashRecord) -> None:
        """Forget the kills of a suspect that has run to its end, because it did not cause them."""
        if record.kills:
            record.kills = 0
            self._on_change()

    def _write_marker(self) -> None:
        marker = _encode_marker(b"".join(self._running))
        self._marker[: len(marker)] = marker


def _encode_marker(entries: bytes) -> bytes:
    entries = entries[: MARKER_BYTES - _MARKER_HEADER.size]
    return _MARKER_HEADER.pack(len(entries) // _MARKER_ENTRY.size) + entries
