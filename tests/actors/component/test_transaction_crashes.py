"""A transaction that ends a builder's process twice is dropped; one that merely ran when it was killed is not."""

import ctypes
import os
import resource
import signal
import threading
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.component import host_health
from flashblocks.actors.component.crash_report import record_crashes
from flashblocks.actors.component.transaction_crashes import RECORDS_FILE, open_crash_guard, read_records
from flashblocks.actors.fallback_el.builder_crashes import POSTPONE_S_MAX, BuilderCrashes
from flashblocks.builder.crash_guard import BRIEF_GAS_MAX, KILLS_MAX
from flashblocks.execution.chain.database import Database
from flashblocks.execution.primitives.transaction import decode_transaction
from tests.execution.block_factory import BlockFactory
from tests.support.child_process import in_child

BRIEF = decode_transaction(BlockFactory().transfer(0, 0))
LONG = decode_transaction(BlockFactory().transfer(1, 0))
LONG.gas_limit = BRIEF_GAS_MAX + 1


def segfault():
    ctypes.string_at(0)


def kill():
    os.kill(os.getpid(), signal.SIGKILL)


def raise_bug():
    raise ZeroDivisionError("a bug")


def run_process(data_dir: Path, transaction=BRIEF, during=lambda: None, after=lambda: None) -> int:
    def process():
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        record_crashes({"data_dir": str(data_dir)}, structlog.get_logger())
        open_crash_guard(data_dir).run_marked([transaction], during)
        after()

    return in_child(process)


def drop_reasons(data_dir: Path) -> dict[bytes, str]:
    assert run_process(data_dir) == 0  # the restart
    return {tx_hash: record.drop_reason for tx_hash, record in read_records(data_dir).items() if record.drop_reason}


@pytest.mark.parametrize(
    ("transaction", "fault", "cause"),
    [
        (LONG, segfault, "Segmentation fault"),
        (LONG, os.abort, "Aborted"),
        (LONG, raise_bug, "ZeroDivisionError: a bug"),
        (BRIEF, kill, "the process was killed or exited"),
        (BRIEF, lambda: os._exit(3), "the process was killed or exited"),
    ],
)
def test_second_crash_drops_the_transaction(tmp_path, transaction, fault, cause):
    assert run_process(tmp_path, transaction, fault) != 0
    assert drop_reasons(tmp_path) == {}
    run_process(tmp_path, transaction, fault)
    assert drop_reasons(tmp_path) == {transaction.hash: f"it crashed an execution client 2 times ({cause})"}


@pytest.mark.extended
def test_long_transaction_survives_several_kills_but_cannot_loop(tmp_path):
    for _ in range(KILLS_MAX):
        assert drop_reasons(tmp_path) == {}
        run_process(tmp_path, LONG, kill)
    assert list(drop_reasons(tmp_path)) == [LONG.hash]


def test_kill_for_lack_of_memory_is_a_crash(tmp_path, monkeypatch):
    vmstat = tmp_path / "vmstat"
    monkeypatch.setattr(host_health, "VM_STATISTICS", vmstat)
    vmstat.write_text("pgfault 9\noom_kill 4\n")
    for count in (5, 6):
        run_process(tmp_path, LONG, kill)
        vmstat.write_text(f"pgfault 9\noom_kill {count}\n")
    assert "2 times (out of memory)" in drop_reasons(tmp_path)[LONG.hash]


@pytest.mark.parametrize("fault", [kill, segfault])
def test_death_between_transactions_is_attributed_to_none(tmp_path, fault):
    run_process(tmp_path, after=fault)
    run_process(tmp_path)
    assert read_records(tmp_path) == {}


def test_crash_of_another_thread_is_not_a_long_transactions(tmp_path):
    def crash_in_a_thread():
        thread = threading.Thread(target=segfault)
        thread.start()
        thread.join()

    for _ in range(2):
        assert run_process(tmp_path, LONG, crash_in_a_thread) == -signal.SIGSEGV
    assert drop_reasons(tmp_path) == {}


def test_crash_during_overlapping_work_drops_neither_transaction(tmp_path):
    def process():
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        record_crashes({"data_dir": str(tmp_path)}, structlog.get_logger())
        guard = open_crash_guard(tmp_path)
        guard.run_marked([LONG], lambda: guard.run_marked([BRIEF], segfault))

    for _ in range(2):
        assert in_child(process) == -signal.SIGSEGV
    assert drop_reasons(tmp_path) == {}
    run_process(tmp_path, LONG, segfault)
    assert list(drop_reasons(tmp_path)) == [LONG.hash]


def test_crash_in_the_database_is_not_the_transactions(tmp_path):
    def read_lost_page():
        database = Database(tmp_path / f"{os.getpid()}.mdb")
        database.write([(b"key", b"value")])
        os.truncate(database.path, 0)
        database.get(b"key")

    (tmp_path / "chain").mkdir()
    for _ in range(2):
        assert run_process(tmp_path, BRIEF, read_lost_page) == -signal.SIGBUS
    assert drop_reasons(tmp_path) == {}


@pytest.mark.parametrize("spoil", [lambda path: path.write_bytes(b"\xc1"), lambda path: os.utime(path, (0, 0))])
def test_damaged_or_old_records_are_ignored(tmp_path, spoil):
    for _ in range(2):
        run_process(tmp_path, BRIEF, raise_bug)
    spoil(tmp_path / RECORDS_FILE)
    assert drop_reasons(tmp_path) == {}


@pytest.mark.parametrize(("fault", "is_postponed"), [(segfault, True), (raise_bug, True), (kill, False)])
def test_fallback_el_postpones_what_crashed_the_builder(tmp_path, fault, is_postponed):
    now = 0.0
    crashes = BuilderCrashes(tmp_path / "fallback-el", lambda: now)
    assert BRIEF.hash not in crashes
    run_process(tmp_path / "builder", BRIEF, fault)
    for _ in ("before the builder's restart", "after it"):
        now += 1
        assert (BRIEF.hash in crashes, LONG.hash in crashes) == (is_postponed, False)
        run_process(tmp_path / "builder")
    now += POSTPONE_S_MAX
    assert BRIEF.hash not in crashes
