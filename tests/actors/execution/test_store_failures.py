"""The chain store under real faults: SIGKILL at every disk operation, a full or failing disk, and damaged files."""

import ctypes
import errno
import os
import platform
import random
import resource
import shutil
import signal
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
import structlog

from flashblocks.actors.component.crash_report import CRASH_FILE, record_crashes
from flashblocks.actors.execution.store.chain_loader import DAMAGED_DIRECTORY, open_chain
from flashblocks.chaos.faults.full_disk import fill_file_system, mount_group_disks
from flashblocks.execution.chain.database import CODE, DATABASE_FILE, Database
from flashblocks.execution.chain.persistence import DAMAGE_FILE, FAILED_CHECKPOINTS_MAX
from flashblocks.execution.chain.store import StoreCorrupt, StoreError, StoreFull
from tests.execution.chain.state_model import SPEC, Model, small_limits  # noqa: F401
from tests.support.child_process import in_child

pytestmark = pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")

LOG = structlog.get_logger()
# The C functions that change files. A database transaction is filled by `putmulti`, and `stat` follows its commit.
DISK_CALLS = {"pwrite", "fdatasync", "fsync", "open", "write", "unlink", "rename", "ftruncate", "putmulti", "stat"}
FDATASYNC_SYSCALLS = {"x86_64": 75, "aarch64": 83}
PAGE_BYTES = 4096


@pytest.fixture
def tmp_path(tmp_path: Path):
    """A directory in memory, where available: these tests flush thousands of times."""
    with TemporaryDirectory(dir="/dev/shm" if os.access("/dev/shm", os.W_OK) else tmp_path) as name:
        yield Path(name)


class Client(Model):
    """A `Model` that opens its store as a client does, which repairs damage."""

    def __init__(self, data_dir, **options):
        self.errors = []
        super().__init__(data_dir / "chain", **options)

    def open(self):
        genesis = SPEC, self.genesis, self.expected[0][1]
        self.storage, self.chain = open_chain(genesis, self.directory.parent, LOG, use_thread=False, **self.options)
        self.storage.is_checkpoint_requested = lambda: self.chain.head.number % 3 == 0
        self.storage.on_error = self.errors.append
        self.storage.needed_from = lambda chain: chain.head.number - self.options["keep_blocks"]  # all are finalized

    def check_all(self):
        """Check that the store is a prefix of the expected chain, and return the number of its head."""
        head = self.chain.head.number
        for number in range(self.chain.earliest_number, head + 1):
            self.check(number)
        return head

    def check_and_continue(self):
        """Like `check_all`, but also extend and close the store."""
        head = self.check_all()
        expected = self.expected
        self.expected = expected[: head + 1]
        self.extend(4)
        self.check(head + 4)
        self.storage.close()
        self.expected = expected
        return head


def kill_at_disk_call(nth):
    calls = count()

    def profile(frame, event, function):
        if event == "c_call" and function.__name__ in DISK_CALLS and next(calls) == nth:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.setprofile(profile)


def copy_over(source, target):
    shutil.rmtree(target)
    shutil.copytree(source, target)


@pytest.mark.release
def test_sigkill_at_every_disk_call_of_commits_and_pruning_loses_no_block(tmp_path: Path):
    client = Client(tmp_path / "client", archive=True, keep_blocks=10)
    client.storage.store.segment_size_bytes_max = 2_000
    client.extend(34)
    client.storage.close()
    shutil.copytree(client.directory, tmp_path / "before")
    seed = client.rng.getstate()
    client.open()
    log_start = client.storage.store.start
    client.extend(12)
    assert client.storage.store.start > log_start
    client.storage.close()

    def commit_blocks(nth):
        del client.expected[35:]
        client.rng.setstate(seed)
        client.open()
        maintain = client.storage.maintain
        client.storage.maintain = lambda chain: (os.mkdir(tmp_path / f"sealed-{chain.head.number}"), maintain(chain))
        kill_at_disk_call(nth)
        client.extend(12)

    for nth in count():
        copy_over(tmp_path / "before", client.directory)
        code = in_child(partial(commit_blocks, nth))
        sealed = [path.rmdir() for path in tmp_path.glob("sealed-*")]
        client.open()
        assert client.check_and_continue() >= 34 + len(sealed)
        if code != -signal.SIGKILL:
            break
    assert code == 0 and nth > 60 and not (tmp_path / "client" / DAMAGED_DIRECTORY).exists()


@pytest.mark.release
@pytest.mark.parametrize("work", ["migration", "repair"])
def test_sigkill_at_every_disk_call_of_an_opening_loses_no_block(tmp_path: Path, work):
    client = Client(tmp_path / "client", archive=True)
    client.extend(15)
    client.rewind(12)
    client.extend(10)
    client.storage.close()
    if work == "repair":
        (client.directory / DAMAGE_FILE).write_text("a row does not match its checksum")
    else:
        for name in (DATABASE_FILE, f"{DATABASE_FILE}-lock", "FORMAT"):
            (client.directory / name).unlink()
    shutil.copytree(client.directory, tmp_path / "before")
    for nth in count():
        copy_over(tmp_path / "before", client.directory)
        code = in_child(lambda: (kill_at_disk_call(nth), client.open()))  # noqa: B023
        client.open()
        assert client.check_and_continue() == 22
        if code != -signal.SIGKILL:
            break
    assert code == 0 and nth > 30


@pytest.fixture
def small_disk(tmp_path: Path, monkeypatch):
    monkeypatch.setattr("flashblocks.chaos.faults.full_disk.DISK_SIZE_MIB", 4)
    with mount_group_disks(tmp_path, 1):
        if not os.path.ismount(tmp_path / "sequencer-0"):
            pytest.skip("needs permission to mount")
        yield tmp_path / "sequencer-0"


@pytest.mark.release
def test_full_disk_rejects_checkpoints_and_blocks_until_there_is_space(small_disk: Path):
    client = Client(small_disk, archive=True)
    client.extend(1)
    fill_file_system(small_disk / "ballast")
    client.storage.is_checkpoint_requested = lambda: True
    with pytest.raises(StoreFull, match="no space left on the disk"):
        client.extend(1_000)
    assert len(client.errors) > FAILED_CHECKPOINTS_MAX and {type(error) for error in client.errors} == {StoreFull}
    client.check_all()
    (small_disk / "ballast").unlink()
    client.extend(6)
    assert client.storage.files.manifest.recent[-1].number > client.chain.head.number - 3
    client.reopen()
    client.check_and_continue()


@pytest.mark.release
def test_migration_on_a_full_disk_says_so_and_resumes(small_disk: Path):
    client = Client(small_disk, archive=True)
    client.extend(20)
    client.storage.close()
    for path in client.directory.glob(f"{DATABASE_FILE}*"):
        path.unlink()
    ballast = small_disk / "ballast"
    fill_file_system(ballast)
    errors = []
    while True:
        try:
            client.open()
            break
        except StoreFull as error:
            errors.append(error)
            os.truncate(ballast, ballast.stat().st_size - PAGE_BYTES)
    assert len(errors) > 5
    ballast.unlink()
    assert client.check_and_continue() == 20


def with_failing_fdatasync(function):
    """Call a function in a thread in which the kernel answers every fdatasync with EIO, also LMDB's."""
    if platform.machine() not in FDATASYNC_SYSCALLS:
        pytest.skip("the system call's number is unknown")
    # A seccomp filter: load the call's number, and return ERRNO if it is that of fdatasync, else ALLOW.
    program = [(0x20, 0, 0, 0), (0x15, 0, 1, FDATASYNC_SYSCALLS[platform.machine()])]
    program += [(0x06, 0, 0, 0x0005_0000 | errno.EIO), (0x06, 0, 0, 0x7FFF_0000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *each) for each in program))
    no_new_privileges, set_seccomp, filter_mode = 38, 22, 2

    def call():
        prctl = ctypes.CDLL(None).prctl
        prctl(no_new_privileges, *map(ctypes.c_ulong, (1, 0, 0, 0)))
        if prctl(set_seccomp, ctypes.c_ulong(filter_mode), struct.pack("HP", len(program), ctypes.addressof(code))):
            pytest.skip("needs seccomp")
        function()

    with ThreadPoolExecutor(1) as thread:
        thread.submit(call).result()


def test_failed_flush_of_the_log_is_not_retried_and_stops_the_client(tmp_path: Path):
    client = Client(tmp_path, archive=True)
    client.extend(5)
    with_failing_fdatasync(client.extend)
    assert client.storage.files.manifest.recent[-1].number == 3
    for retry in (client.storage.store.sync, lambda: client.storage.maintain(client.chain)):
        with pytest.raises(StoreError, match="failed to flush the block log: Input/output error; check the disk"):
            retry()
    client.reopen()
    assert client.check_and_continue() == 6


def test_failed_flush_of_the_database_is_retried_and_then_counts_as_damage(tmp_path: Path, monkeypatch):
    client = Client(tmp_path, archive=True)
    monkeypatch.setattr(os, "fdatasync", os.fsync)  # the log's flush succeeds
    with_failing_fdatasync(lambda: client.extend(3))
    client.extend(3)
    assert ["Input/output error; check the disk" in str(error) for error in client.errors] == [True]
    assert client.storage.files.manifest.recent[-1].number == 6
    with pytest.raises(StoreCorrupt, match=r"writes keep failing .* the next start repairs the store"):
        with_failing_fdatasync(lambda: client.extend(3 * FAILED_CHECKPOINTS_MAX + 1))
    client.reopen()
    client.check_and_continue()


def test_limited_address_space_gives_a_clear_error_and_keeps_the_store(tmp_path: Path):
    client = Client(tmp_path, archive=True)
    client.extend(4)
    client.storage.close()

    def limit_address_space(spare_bytes):
        used_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (used_bytes + spare_bytes, resource.getrlimit(resource.RLIMIT_AS)[1]))

    def open_and_grow():
        rows = [(CODE + bytes([index]), bytes(1 << 20)) for index in range(16)]
        limit_address_space(4 << 20)
        with pytest.raises(StoreError, match=r"not enough address space .* \(ulimit -v\)"):
            client.open()
        limit_address_space(64 << 20)
        client.open()
        limit_address_space(6 << 20)
        with pytest.raises(StoreError, match=r"not enough address space .* \(ulimit -v\)"):
            [client.storage.files.database.write([row]) for row in rows]
        client.check_all()

    assert in_child(open_and_grow) == 0
    client.open()
    assert client.storage.files.manifest.recent[-1].number == 3
    assert client.check_and_continue() == 4


def test_row_with_a_damaged_key_does_not_look_absent(tmp_path: Path):
    path = tmp_path / DATABASE_FILE
    database = Database(path)
    database.write([(b"row %03d" % index, bytes(100)) for index in range(200)])
    assert database.get(b"row 0500") is None and database.get(b"a") is None and database.get(b"z") is None
    database.close()
    content = path.read_bytes()
    for index in range(0, 200, 11):
        for changed in (b"Row %03d", b"sow %03d"):
            key = b"row %03d" % index
            path.write_bytes(content.replace(key, changed % index))
            database = Database(path)
            for read in (database.get, lambda key: list(database.scan(key))):  # noqa: B023
                with pytest.raises(StoreCorrupt):
                    read(key)
            database.close()


def test_crash_in_the_database_makes_the_next_start_repair_it(tmp_path: Path):
    client = Client(tmp_path, archive=True)
    client.extend(4)
    client.storage.close()

    def lose_mapped_pages():  # as a bad sector does
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
        record_crashes({"data_dir": str(tmp_path)}, LOG)
        client.open()
        os.truncate(client.directory / DATABASE_FILE, 0)
        client.check_all()

    assert in_child(lose_mapped_pages) == -signal.SIGBUS
    assert in_child(lambda: record_crashes({"data_dir": str(tmp_path)}, LOG)) == 0
    assert "crashed the process (Fatal Python error: Bus error)" in (client.directory / DAMAGE_FILE).read_text()
    assert (tmp_path / CRASH_FILE).read_text() == ""
    client.open()
    assert client.check_and_continue() == 4


def test_store_that_lost_its_log_before_the_first_checkpoint_can_still_be_repaired(tmp_path: Path):
    client = Client(tmp_path, archive=True)
    client.storage.close()
    (client.directory / "blocks-00000000.log").unlink()
    client.open()
    client.extend(2)
    (client.directory / DAMAGE_FILE).touch()
    client.reopen()
    client.check_and_continue()


def flip_bit(rng, path):
    content = bytearray(path.read_bytes())
    content[rng.randrange(len(content))] ^= 1 << rng.randrange(8)
    path.write_bytes(content)


DAMAGE = {
    "bit flip": (60, flip_bit),
    "truncation": (10, lambda rng, path: os.truncate(path, rng.randrange(path.stat().st_size))),
    "deletion": (3, lambda rng, path: path.unlink()),
}


@pytest.mark.release
@pytest.mark.parametrize("kind", DAMAGE)
@pytest.mark.parametrize("files", ["*.mdb", "*.log"])
@pytest.mark.parametrize("keep_blocks", [0, 10])
def test_damaged_store_never_answers_wrongly_and_repairs_itself(tmp_path: Path, kind, files, keep_blocks):
    client = Client(tmp_path / "client", archive=True, keep_blocks=keep_blocks)
    client.storage.store.segment_size_bytes_max = 4_000
    client.extend(24)
    client.storage.close()
    shutil.copytree(client.directory, tmp_path / "before")
    rng = random.Random(0)

    def run_client():
        record_crashes({"data_dir": str(tmp_path / "client")}, LOG)
        client.open()
        try:
            head = client.check_and_continue()
        except StoreCorrupt:
            with suppress(StoreCorrupt):
                client.storage.maintain(client.chain)
            os._exit(2)
        assert head == 24 or keep_blocks or files == "*.log"  # an intact log has everything; peers supply the rest

    trials, damage = DAMAGE[kind]
    for _ in range(trials):
        copy_over(tmp_path / "before", client.directory)
        damage(rng, rng.choice(sorted(client.directory.glob(files))))
        code = in_child(run_client)
        assert code == 0 or (code != 1 and in_child(run_client) == 0)
