"""The block log survives any kill, and corruption is truncated or reported, never returned as data."""

import os
import random
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from flashblocks.execution.chain.store import (
    DATA_FORMAT,
    ChainStore,
    StoreCorrupt,
    StoredBlock,
    StoredForkchoice,
    StoreError,
    StoreFull,
    StoreLocked,
)
from tests.execution.chain.store_records import NO_CHANGE, block_hash, forkchoice_at, records, reopen


def block(number: int, fork: int = 0, size_bytes: int = 100) -> StoredBlock:
    return StoredBlock(
        number, block_hash(number, fork), block_hash(number - 1, 0), bytes(size_bytes), (b"\x01",), NO_CHANGE
    )


def test_records_survive_reopening(tmp_path: Path) -> None:
    store = ChainStore(tmp_path)
    positions = [store.append_block(block(number)) for number in range(5)]
    store.append_forkchoice(forkchoice_at(4))
    store.close()

    again = reopen(tmp_path)
    assert again.read_block(positions[3]) == block(3)
    assert again.read_key(positions[3]) == (3, block_hash(3), block_hash(2))
    assert records(again) == [*(block(number) for number in range(5)), forkchoice_at(4)]
    assert records(again, positions[3]) == [block(3), block(4), forkchoice_at(4)]
    assert again.dropped_bytes == 0
    again.close()


def test_rejects_a_newer_data_format(tmp_path: Path) -> None:
    (tmp_path / "FORMAT").write_text(f"{DATA_FORMAT + 1}\n")
    with pytest.raises(StoreError, match=f"has data format {DATA_FORMAT + 1}.*upgrade flashblocks") as raised:
        ChainStore(tmp_path)
    assert not isinstance(raised.value, StoreCorrupt), "a corrupt store would be moved aside"


def test_power_loss_just_after_a_new_segment_truncates_both(tmp_path: Path) -> None:
    store = ChainStore(tmp_path, segment_size_bytes_max=500)
    positions = [store.append_block(block(number)) for number in range(6)]
    store.close()
    first, _ = sorted(tmp_path.glob("*.log"))
    os.truncate(first, positions[2] + 20)
    again = ChainStore(tmp_path)
    again.truncate_torn_tail(positions[1])
    again.append_block(block(2))
    assert records(again) == [block(0), block(1), block(2)]
    again.close()


def test_a_record_torn_at_any_byte_is_dropped_and_the_rest_kept(tmp_path: Path) -> None:
    store = ChainStore(tmp_path)
    store.append_block(block(1))
    whole = os.stat(tmp_path / "blocks-00000000.log").st_size
    store.append_block(block(2, size_bytes=20))
    store.close()
    log = tmp_path / "blocks-00000000.log"
    full = log.read_bytes()
    for cut in range(whole, len(full)):
        log.write_bytes(full[:cut])
        again = reopen(tmp_path)
        assert records(again) == [block(1)]
        assert again.dropped_bytes == cut - whole
        again.append_block(block(2, fork=1))  # writing continues at the end of the intact part
        assert records(again) == [block(1), block(2, fork=1)]
        again.close()


def test_detects_flipped_bit(tmp_path: Path) -> None:
    store = ChainStore(tmp_path)
    store.append_block(block(1))
    log = tmp_path / "blocks-00000000.log"
    second = log.stat().st_size
    store.append_block(block(2))
    store.close()
    good = log.read_bytes()
    for position in range(second, len(good), 7):
        bad = bytearray(good)
        bad[position] ^= 0x10
        log.write_bytes(bad)
        again = reopen(tmp_path)
        assert records(again) == [block(1)]
        again.close()


def test_corruption_while_open_raises_store_corrupt(tmp_path: Path) -> None:
    store = ChainStore(tmp_path)
    position = store.append_block(block(1))
    with (tmp_path / "blocks-00000000.log").open("r+b") as file:
        file.seek(-3, os.SEEK_END)
        file.write(b"\xff\xff\xff")
    with pytest.raises(StoreCorrupt, match="corrupt record at byte"):
        store.read_block(position)
    store.close()


def test_records_span_segments(tmp_path: Path) -> None:
    store = ChainStore(tmp_path, segment_size_bytes_max=500)
    written = [block(number) for number in range(20)]
    positions = [store.append_block(each) for each in written]
    store.close()
    assert len(list(tmp_path.glob("blocks-*.log"))) > 3
    again = reopen(tmp_path, segment_size_bytes_max=500)
    assert records(again) == written
    assert records(again, positions[10]) == written[10:]
    assert again.read_block(positions[7]) == block(7)
    again.close()


def test_first_sync_flushes_the_segments_that_a_killed_writer_left(tmp_path: Path, monkeypatch) -> None:
    store = reopen(tmp_path, segment_size_bytes_max=20)
    for number in range(5):
        store.append_block(block(number))
    store.close()
    flushed = set()
    monkeypatch.setattr(os, "fdatasync", lambda file: flushed.add(Path(f"/proc/self/fd/{file}").resolve()))
    store = reopen(tmp_path)
    store.sync()
    store.close()
    assert flushed == set(tmp_path.glob("blocks-*.log")) and len(flushed) >= 5


def test_rejects_missing_or_foreign_segment(tmp_path: Path) -> None:
    store = ChainStore(tmp_path, segment_size_bytes_max=200)
    for number in range(6):
        store.append_block(block(number))
    store.close()
    first = tmp_path / "blocks-00000000.log"
    second = tmp_path / "blocks-00000001.log"
    kept = second.read_bytes()
    second.unlink()
    with pytest.raises(StoreCorrupt, match=r"blocks-00000001\.log is missing"):
        ChainStore(tmp_path)
    second.write_bytes(kept)
    first.write_bytes(b"something else entirely")
    with pytest.raises(StoreCorrupt, match="not a chain log"):
        ChainStore(tmp_path)


def test_directory_is_locked_while_open(tmp_path: Path) -> None:
    store = ChainStore(tmp_path)
    with pytest.raises(StoreLocked, match="another process"):
        ChainStore(tmp_path)
    store.close()
    ChainStore(tmp_path).close()


def test_full_disk_rejects_the_block_and_keeps_the_chain_intact(tmp_path: Path) -> None:
    """A file size limit simulates a full disk: the kernel cuts the write short in the same way."""
    script = f"""
import resource, signal, sys
sys.path[:0] = {sys.path!r}
from pathlib import Path
from flashblocks.execution.chain.store import ChainStore, StoreError, StoreFull
from flashblocks.execution.state.world import StateDiff, WorldState
from flashblocks.execution.chain.store import StoredBlock
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
nothing = StateDiff(WorldState().root, WorldState().root, (), {{}})
store = ChainStore(Path({str(tmp_path)!r}))
written = 0
try:
    for number in range(100):
        store.append_block(StoredBlock(number, number.to_bytes(32, "big"), bytes(32), bytes(100), (), nothing))
        written += 1
except StoreError as error:
    print(written, [record.number for _, record in store.records_from()] == list(range(written)))
    print(error)
"""
    ran = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    first, message = ran.stdout.splitlines()
    count, intact = first.split()
    assert 0 < int(count) < 100 and intact == "True"
    assert "File too large" in message
    again = reopen(tmp_path)
    assert len(records(again)) == int(count) and again.dropped_bytes == 0
    again.close()


def test_enospc_raises_store_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = ChainStore(tmp_path)
    store.append_block(block(1))

    def full(_file: int, data: bytes, _offset: int) -> int:
        raise OSError(28, "No space left on device", len(data))

    with monkeypatch.context() as patched:
        patched.setattr(os, "pwrite", full)
        with pytest.raises(StoreFull, match="no space left"):
            store.append_block(block(2))
    assert records(store) == [block(1)]
    store.append_block(block(2))  # succeeds once there is space again
    assert records(store) == [block(1), block(2)]
    store.close()


@pytest.mark.parametrize("after_blocks", [1, 37])
def test_killed_writer_loses_no_completed_write(tmp_path: Path, after_blocks: int) -> None:
    script = f"""
import sys
sys.path[:0] = {sys.path!r}
from pathlib import Path
from flashblocks.execution.chain.store import ChainStore, StoredBlock
from flashblocks.execution.state.world import StateDiff, WorldState
nothing = StateDiff(WorldState().root, WorldState().root, (), {{}})
store = ChainStore(Path({str(tmp_path)!r}), segment_size_bytes_max=5000)
for number in range(1_000_000):
    store.append_block(StoredBlock(number, number.to_bytes(32, "big"), bytes(32), bytes(300), (), nothing))
    print(number, flush=True)
"""
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True) as writer:
        assert writer.stdout is not None
        reported = [writer.stdout.readline() for _ in range(after_blocks)]
        writer.send_signal(signal.SIGKILL)
        reported += writer.stdout.readlines()
    last_reported = int([line for line in reported if line.endswith("\n")][-1])
    store = reopen(tmp_path, segment_size_bytes_max=5000)
    numbers = [record.number for _, record in store.records_from() if isinstance(record, StoredBlock)]
    assert numbers == list(range(len(numbers))) and len(numbers) > last_reported
    store.close()


def test_similar_blocks_compress_well_and_allow_random_access(tmp_path: Path) -> None:
    common = os.urandom(2_000)

    def alike(number: int) -> StoredBlock:
        return msgspec.structs.replace(block(number), block=common + number.to_bytes(4, "big"))

    store = ChainStore(tmp_path, segment_size_bytes_max=4_000)
    positions = []
    for number in range(200):
        positions.append(store.append_block(alike(number)))
        if number == 100:
            store.close()
            store = ChainStore(tmp_path, segment_size_bytes_max=4_000)
    store.close()
    assert sum(path.stat().st_size for path in tmp_path.glob("*.log")) < 200 * 300
    again = reopen(tmp_path)
    for number in (199, 3, 130, 64, 0):
        assert again.read_block(positions[number]) == alike(number)
    assert records(again) == [alike(number) for number in range(200)]
    again.close()


def test_forkchoices_round_trip_across_restarts(tmp_path: Path) -> None:
    """The head advances and moves back, the safe block moves occasionally, and the process restarts."""
    rng = random.Random(3)
    store = ChainStore(tmp_path, segment_size_bytes_max=9_000)
    written = []
    safe = block_hash(0)
    marks = []
    for number in range(400):
        written.append(block(number))
        store.append_block(block(number))
        if number % 13 == 1:
            marks.append((len(written), store.mark(), written[-2]))
        if rng.random() < 0.1:
            safe = block_hash(number)
        chosen = number if rng.random() < 0.9 else max(0, number - rng.randrange(4))
        written.append(StoredForkchoice(block_hash(chosen), safe, block_hash(0)))
        store.append_forkchoice(written[-1])
        if rng.random() < 0.02:
            store.close()
            store = ChainStore(tmp_path, segment_size_bytes_max=9_000)
    assert records(store) == written
    for count, position, forkchoice in marks:
        assert records(store, position, forkchoice) == written[count:]
    store.close()


def test_advancing_the_head_takes_few_bytes(tmp_path: Path) -> None:
    sizes = []
    for choose in (False, True):
        store = ChainStore(tmp_path / str(choose))
        for number in range(160):
            store.append_block(block(number))
            if choose:
                store.append_forkchoice(forkchoice_at(number))
        store.close()
        sizes.append((tmp_path / str(choose) / "blocks-00000000.log").stat().st_size)
    assert sizes[1] - sizes[0] < 160 * 20


def test_a_full_segment_is_flushed_before_the_next_one_is_created(tmp_path: Path, monkeypatch) -> None:
    segments_at_flush = []
    monkeypatch.setattr(os, "fdatasync", lambda file: segments_at_flush.append(len(list(tmp_path.glob("*.log")))))
    store = reopen(tmp_path, segment_size_bytes_max=20)
    for number in range(4):
        store.append_block(block(number))
    store.close()
    assert set(segments_at_flush) == {1, 2, 3}


def test_last_segment_whose_first_sector_was_lost_is_dropped(tmp_path: Path) -> None:
    store = reopen(tmp_path, segment_size_bytes_max=20)
    positions = [store.append_block(block(number)) for number in range(3)]
    store.close()
    last = max(tmp_path.glob("*.log"))
    last.write_bytes(bytes(32) + last.read_bytes()[32:])
    again = ChainStore(tmp_path)
    again.truncate_torn_tail(positions[1])
    again.append_block(block(2, fork=1))
    assert records(again) == [block(0), block(1), block(2, fork=1)]
    again.close()
