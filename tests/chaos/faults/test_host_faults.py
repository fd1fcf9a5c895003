"""Tests of file damage, full disks, clock jumps and fault points on real files, file systems and processes."""

import asyncio
import contextlib
import errno
import os
import random
import subprocess
import sys
import time
from pathlib import Path

import orjson
import pytest

from flashblocks.actors.component.fault_points import BEFORE_PUBLISH, FAULT_POINTS_VARIABLE
from flashblocks.chaos.faults import fault_points as fault_point_faults
from flashblocks.chaos.faults import full_disk
from flashblocks.chaos.faults.bad_request_flood import bad_request_factories
from flashblocks.chaos.faults.fault_points import (
    BlockedEventLoop,
    BuilderDivergence,
    CrashAtFaultPoint,
    fault_point_directory,
)
from flashblocks.chaos.faults.file_damage import (
    TORN_BYTES,
    FileDamage,
    corrupt_middle_byte,
    newest_segment,
    tear_last_record,
    tear_next_record,
    wipe_directory,
)
from flashblocks.chaos.faults.full_disk import FullDisk
from flashblocks.chaos.faults.outages import FAILING_CODES, FAILING_GAS
from flashblocks.chaos.faults.parameters import clock_jump, slow_disk
from flashblocks.chaos.faults.process import ACTORS, HANG, SignalFault, Victim
from flashblocks.chaos.target import DrillError
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import default_genesis, load_genesis
from flashblocks.execution.chain.store import ChainStore
from flashblocks.execution.rpc.calls import call
from flashblocks.raft.journal import Journal, JournalDamaged
from tests.support.endpoints import make_group, record_components
from tests.support.waiting import WAIT_S_MAX, until

JOURNAL_BYTES = 1 << 16


def journal(directory: Path) -> Journal:
    return Journal(directory, JOURNAL_BYTES, 0)


def written_journal(directory: Path) -> None:
    opened = journal(directory)
    for index in range(2, 8):
        opened.add(bytes([index]) * 100, index, 1)
    opened._destroy()


def test_a_torn_journal_lacks_its_last_record(tmp_path):
    written_journal(tmp_path)
    before = journal(tmp_path)
    last = before.last_index
    before._destroy()
    tear_last_record(tmp_path)
    after = journal(tmp_path)
    assert 0 < after.last_index < last
    after._destroy()


def test_torn_next_record_leaves_the_journal_whole(tmp_path):
    written_journal(tmp_path)
    before = newest_segment(tmp_path).read_bytes()
    tear_next_record(tmp_path)
    assert newest_segment(tmp_path).read_bytes() != before
    journal(tmp_path)._destroy()
    assert newest_segment(tmp_path).read_bytes() == before


def test_corrupted_journal_is_rejected(tmp_path):
    written_journal(tmp_path)
    corrupt_middle_byte(tmp_path)
    with pytest.raises(JournalDamaged):
        journal(tmp_path)


def test_torn_chain_store_is_truncated_and_reopens(tmp_path):
    store = ChainStore(tmp_path / "chain")
    store.close()
    log = newest_segment(tmp_path)
    log.write_bytes(log.read_bytes() + b"x" * 1000)
    size = log.stat().st_size
    tear_last_record(tmp_path)
    assert log.stat().st_size == size - TORN_BYTES
    ChainStore(tmp_path / "chain").close()


def test_wipe_leaves_empty_directory(tmp_path):
    (tmp_path / "raft").mkdir()
    (tmp_path / "raft" / "vote").write_text("x")
    (tmp_path / "file").write_text("x")
    wipe_directory(tmp_path)
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(DrillError, match="no log segment to damage"):
        tear_last_record(tmp_path)


@pytest.mark.extended
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root: it mounts")
async def test_full_disk_fails_writes_until_lifted(target, tmp_path):
    data = tmp_path / "data"
    with full_disk.mount_group_disks(data, 1):
        group = target.groups()[0]
        if (missing := full_disk.full_disk_skip_reason(target)) is not None:
            pytest.skip(missing)
        fault = FullDisk(target, group)
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(full_disk, "BALLAST_BLOCK_BYTES", 8 << 20)
            await fault.inject()
        shorter = FullDisk(target, group)
        await shorter.inject()
        await shorter.lift()
        with pytest.raises(OSError) as full:
            (data / group.name / "more").write_bytes(b"x" * 8192)
        assert full.value.errno == errno.ENOSPC
        await fault.lift()
        (data / group.name / "more").write_bytes(b"x" * 8192)
    assert full_disk.full_disk_skip_reason(target) is not None


async def test_an_ordinary_directory_is_never_filled(target, tmp_path):
    (tmp_path / "data" / "sequencer-0").mkdir(parents=True)
    assert "no separate file systems" in full_disk.full_disk_skip_reason(target)
    with pytest.raises(DrillError, match="not a separate file system"):
        await FullDisk(target, target.groups()[0]).inject()


@contextlib.contextmanager
def process_with_fault_points(directory: Path, report: str = "print(time.time(), flush=True)"):
    program = (
        "import os, time; from time import sleep; from flashblocks.actors.component import fault_points as f\n"
        "f.install_fault_hooks(); print('up', flush=True)\n"
        f"while True:\n sleep(0.01); f.reach('before-publish'); {report}"
    )
    environment = {**os.environ, FAULT_POINTS_VARIABLE: str(directory)}
    process = subprocess.Popen([sys.executable, "-c", program], env=environment, stdout=subprocess.PIPE)
    try:
        assert process.stdout.readline() == b"up\n"
        yield process
    finally:
        process.kill()
        process.wait()
        process.stdout.close()


async def test_process_crashes_at_armed_fault_point(target, tmp_path):
    with process_with_fault_points(tmp_path) as process:
        assert fault_point_directory(process.pid) == tmp_path
        fault = CrashAtFaultPoint(target, Victim("sequencer-0", "conductor", process.pid), BEFORE_PUBLISH)
        await asyncio.wait_for(fault.prepare(), 30)
        assert process.wait(20) == -9
        fault.abandon()


async def test_blocked_process_makes_no_progress_until_the_fault_is_lifted(target, tmp_path):
    with process_with_fault_points(tmp_path) as process:
        fault = BlockedEventLoop(target, make_group("a", conductor={"pid": process.pid}))
        await fault.prepare()
        blocked_at = time.time()
        shorter = BlockedEventLoop(target, make_group("a", conductor={"pid": process.pid}))
        await shorter.prepare()
        await shorter.lift()
        await asyncio.sleep(0.1)
        lifted_at = time.time()
        await fault.lift()
        assert next(at for at in map(float, process.stdout) if at > blocked_at) > lifted_at


async def test_clock_jumps_and_is_restored(target, tmp_path):
    with process_with_fault_points(tmp_path) as process:
        fault = clock_jump(target, [], -1000.0)
        fault.victims = [Victim("sequencer-0", "conductor", process.pid)]
        first = float(process.stdout.readline())
        await fault.inject()
        while float(process.stdout.readline()) > first - 900:
            pass
        fault.abandon()
        while float(process.stdout.readline()) < first:
            pass


async def test_overlapping_clock_jumps_add_up_and_end_separately(target, tmp_path):
    with process_with_fault_points(tmp_path) as process:
        group = make_group("a", **{actor: {"pid": process.pid} for actor in ACTORS})
        first, second = (clock_jump(target, [group], hours * 3600) for hours in (1, 2))
        for step, hours in ((first.inject, 1), (second.inject, 3), (second.lift, 1), (first.lift, 0)):
            await step()
            deadline = time.monotonic() + WAIT_S_MAX
            while round((float(process.stdout.readline()) - time.time()) / 3600) != hours:
                assert time.monotonic() < deadline, f"the clock is not {hours} hours ahead"


def test_parameter_fault_kind_includes_value(target):
    groups = target.groups()[:1]
    assert clock_jump(target, groups, -2.0).kind == "clock -2 s"
    assert slow_disk(target, groups, 0.05).kind == "slow disk +50 ms"


async def test_reports_missing_fault_points(target):
    assert fault_point_directory(2**22 + 1) is None
    assert FAULT_POINTS_VARIABLE in fault_point_faults.fault_points_skip_reason(target)
    with pytest.raises(DrillError, match="no fault points"):
        await CrashAtFaultPoint(target, Victim("sequencer-0", "conductor", 2**22 + 1), BEFORE_PUBLISH).prepare()


def test_external_binary_has_no_fault_points(target, monkeypatch):
    with subprocess.Popen(["sleep", "60"]) as program:
        monkeypatch.setattr(target, "groups", lambda: [make_group("a", **{"op-node": {"pid": program.pid}})])
        assert "an external binary" in fault_point_faults.fault_points_skip_reason(target, "op-node")
        program.kill()


def test_bad_requests_are_bytes_and_differ():
    factories = bad_request_factories(901, random.Random(1))
    bodies = [make() for make in factories]
    assert all(isinstance(body, bytes) and body for body in bodies)
    assert len(set(bodies)) == len(bodies)
    sent = [orjson.loads(body) for body in bodies[:6]]
    assert {one["method"] for one in sent} == {"eth_sendRawTransaction"}


@pytest.mark.parametrize("code", FAILING_CODES, ids=lambda code: code.hex())
def test_failing_codes_fail_and_are_distinct(code):
    spec, block, state = load_genesis(default_genesis())
    result = call(spec, block.header, state, sender=TEST_ACCOUNTS[0].address, data=code, gas=FAILING_GAS)
    assert result.error is not None
    assert len(set(FAILING_CODES)) == len(FAILING_CODES)


async def test_slow_disk_and_divergence_act_until_they_are_lifted(target, tmp_path):
    report = "minted = []; f.diverge_if_armed(lambda *a: minted.append(a)); slept = []; time.sleep = slept.append; "
    report += "os.fsync(os.open('.', os.O_RDONLY)); time.sleep = sleep; print(len(minted), sum(slept), flush=True)"
    with process_with_fault_points(tmp_path, report) as process:
        group = make_group("a", **{actor: {"pid": process.pid} for actor in ACTORS})
        for fault, effect in (
            (slow_disk(target, [group], 5.0), b"0 5.0\n"),
            (BuilderDivergence(target, group), b"1 0\n"),
        ):
            for step, expected in ((fault.inject, effect), (fault.lift, b"0 0\n")):
                await step()
                await until(
                    lambda expected=expected: process.stdout.readline() == expected, f"{fault.kind}: {expected}"
                )


async def test_file_damage_changes_the_files_and_kills_even_a_hung_process(target, tmp_path):
    file = tmp_path / "data" / "sequencer-0" / "conductor" / "vote"
    file.parent.mkdir(parents=True)
    file.touch()
    with process_with_fault_points(tmp_path) as process:
        record_components(target.endpoints_path, process.pid)
        victims = [Victim("sequencer-0", "conductor", process.pid)]
        faults = SignalFault(target, HANG, victims), FileDamage(target, "wiped", victims, wipe_directory)
        for fault in faults:
            await fault.inject()
        assert (process.wait(WAIT_S_MAX), file.exists()) == (-9, False)
        for fault in faults:
            await fault.lift()
