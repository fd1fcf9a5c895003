"""A backup of a store that is being written holds all its blocks, and only an intact one is restored."""

import asyncio
import json
import os
import shutil
import stat
from contextlib import nullcontext
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.cluster.storage.data_directory import INCOMPLETE_FILE, ChainMismatch, check_chain
from flashblocks.actors.component.restored_data import read_restore_rewind
from flashblocks.actors.operations import backup_source
from flashblocks.actors.operations.backup import STORE_DIRECTORY, back_up
from flashblocks.actors.operations.backup_files import NewDirectory
from flashblocks.actors.operations.restore import Hosts, restore
from flashblocks.cli.main import main
from flashblocks.conductor.lag import BlockStatus
from flashblocks.execution.chain.database import ACCOUNT_NODES, BLOCKS, DATABASE_FILE, Database
from flashblocks.execution.chain.store import StoreCorrupt, StoreError
from flashblocks.execution.chain.verification import verify_store
from tests.execution.chain.state_model import Model, small_limits  # noqa: F401
from tests.support.endpoints import make_endpoints, make_group
from tests.support.file_systems import without_shared_mappings


class Stores:
    """A cluster of stored chains without components. Group 0 leads, and `on_read` runs before each chunk is read."""

    def __init__(self, data_dir: Path, groups: int, **options) -> None:
        self.data_dir = data_dir
        self.models = [Model(data_dir / f"sequencer-{index}/fallback-el/chain", **options) for index in range(groups)]
        self.lines = []
        self.progress = self.lines.append
        self.on_read = lambda: None
        self.block_statuses = []
        self.rewind_count = 1
        chain = {"chain_id": 901, "block_time_s": 2, "genesis_hash": "0x" + self.models[0].genesis.hash.hex()}
        files = {"chain.json": json.dumps(chain), "genesis.json": "{}", "jwt.hex": "jwt", "raft-password": "raft"}
        for name, content in files.items():
            (data_dir / name).write_text(content)

    def endpoints(self):
        return make_endpoints()

    def groups(self):
        actors = ("conductor", "fallback-el")
        return [
            make_group(f"sequencer-{index}", **{actor: {"rpc": str(index)} for actor in actors})
            for index in range(len(self.models))
        ]

    async def status(self, url):
        return Status(component="any", role="leader" if url == "0" else "follower", number=await self.head(url))

    async def conductor_status(self, group):
        return await self.status(group.conductor.rpc)

    async def head(self, url):
        return self.models[int(url)].chain.head.number

    async def is_in_sync(self, group):
        return True

    async def best_informed_conductor(self):
        return self.groups()[0], Status(rewind_count=self.rewind_count)

    async def block_status(self, reference, number, block_hash):
        return self.block_statuses.pop(0) if self.block_statuses else BlockStatus.COMMITTED

    async def ask_host(self, host, request, timeout_s=0, **arguments):
        result = await handle_host_request(HostPaths(self.data_dir, self.data_dir), request, arguments)
        if request == "read-copy":
            self.on_read()
        return result


@pytest.fixture
def stores(tmp_path: Path):
    made = []

    def make(groups=1, blocks=8, **options):
        made.append(Stores(tmp_path / "data", groups, **options))
        for model in made[0].models:
            model.extend(blocks)
        return made[0]

    yield make
    for model in (model for each in made for model in each.models):
        model.storage.close()
    assert not backup_source._readers


def contents(directory: Path):
    return {str(path.relative_to(directory)): path.read_bytes() for path in directory.rglob("*") if path.is_file()}


async def test_backup_is_private_and_only_an_intact_one_is_restored(stores, tmp_path: Path, capsys):
    backup = tmp_path / "backup"
    target = tmp_path / "restored"
    cluster = stores(groups=2, blocks=4)
    summary = await back_up(cluster, backup)
    assert (summary["source"], summary["number"], summary["secrets"]) == ("sequencer-1/fallback-el", 4, ())
    assert {stat.S_IMODE(path.stat().st_mode) for path in (backup, *backup.rglob("*"))} == {0o600, 0o700}
    with pytest.raises(ClusterError, match="is not an empty directory"):
        await back_up(cluster, backup)
    with pytest.raises(ChainMismatch, match="is a backup; make a data directory from it"):
        check_chain(backup, ClusterOptions())

    intact = contents(backup)
    assert not any(name.endswith(("jwt.hex", "raft-password")) for name in intact)
    for name, content in intact.items():
        middle = len(content) // 2
        for damaged in (content[:middle] + bytes([content[middle] ^ 1]) + content[middle + 1 :], content[:-2], None):
            (backup / name).unlink() if damaged is None else (backup / name).write_bytes(damaged)
            with pytest.raises(ClusterError, match=r"the backup is damaged|is not a backup"):
                restore(backup, target, None, print)
            assert not target.exists()
        (backup / name).write_bytes(content)

    capsys.readouterr()
    assert main(["restore", str(backup), "--data-dir", str(target)]) == 0
    output = capsys.readouterr().out
    assert "blocks 0 to 4" in output and "later blocks and preconfirmations are not in it" in output
    assert "no secrets are included" in output and f"flashblocks up --data-dir {target}" in output
    announced = read_restore_rewind(str(target / "genesis.json"))
    assert (announced.number, announced.block_hash) == (4, cluster.models[1].chain.head.hash)
    restored = contents(target)
    assert main(["restore", str(backup), "--data-dir", str(target), "--json"]) == 1
    assert "is not an empty directory" in json.loads(capsys.readouterr().out)["error"]
    assert contents(target) == restored and contents(backup) == intact


@pytest.mark.release
@pytest.mark.parametrize("options", [{}, {"archive": True, "forked": True}, {"keep_blocks": 10, "archive": True}])
async def test_backup_is_consistent_while_the_store_is_written_and_pruned(stores, tmp_path: Path, options):
    cluster = stores(blocks=40, **options)
    (model,) = cluster.models
    cluster.on_read = lambda: model.extend(7)
    summary = await back_up(cluster, tmp_path / "backup", include_secrets=True)
    assert summary["number"] == 40 < model.chain.head.number and summary["pruned"] == ("keep_blocks" in options)
    assert summary["secrets"] == ("jwt.hex", "raft-password") and "no healthy follower" in cluster.lines[0]
    restore(tmp_path / "backup", tmp_path / "restored", None, print)
    assert (tmp_path / "restored/jwt.hex").read_text() == "jwt"
    model.directory = tmp_path / "restored" / STORE_DIRECTORY
    del model.expected[41:]
    model.reopen()
    model.check(summary["earliest"] if "archive" in options else 38)
    model.extend(5)
    model.check(45)


@pytest.mark.extended
async def test_every_group_is_tried_until_a_copy_is_on_the_committed_chain(stores, tmp_path: Path):
    cluster = stores(groups=4, blocks=1)
    cluster.block_statuses = [BlockStatus.NOT_COMMITTED, BlockStatus.UNKNOWN, BlockStatus.NOT_COMMITTED]
    assert (await back_up(cluster, tmp_path / "backup"))["source"] == "sequencer-0/fallback-el"


@pytest.mark.extended
async def test_unconfirmed_copy_is_saved_only_if_the_chain_was_never_rewound(stores, tmp_path: Path):
    cluster = stores(blocks=1)
    cluster.block_statuses = [BlockStatus.UNKNOWN] * 2
    with pytest.raises(ClusterError, match="no conductor can confirm that its block 1 is committed"):
        await back_up(cluster, tmp_path / "backup")
    assert not (tmp_path / "backup").exists()
    cluster.rewind_count = 0
    assert (await back_up(cluster, tmp_path / "backup"))["number"] == 1


@pytest.mark.extended
async def test_follower_that_is_downloading_old_blocks_is_not_preferred(stores, tmp_path: Path):
    cluster = stores(groups=2, blocks=2)
    status = cluster.status

    async def downloading(url):
        return msgspec.structs.replace(await status(url), missing_history_blocks=int(url))

    cluster.status = downloading
    assert (await back_up(cluster, tmp_path / "backup"))["source"] == "sequencer-0/fallback-el"


@pytest.mark.release
async def test_damaged_follower_is_skipped(stores, tmp_path: Path):
    cluster = stores(groups=2)
    with (cluster.models[1].directory / "blocks-00000000.log").open("r+b") as file:
        file.seek(700)
        file.write(b"damage")
    assert (await back_up(cluster, tmp_path / "backup"))["source"] == "sequencer-0/fallback-el"
    steps = [line for line in cluster.lines if not line.endswith(" %")]  # work of over two seconds adds percentages
    assert steps[2].startswith("the copy from sequencer-1/fallback-el failed") and "corrupt record" in steps[2]
    os.truncate(cluster.models[0].directory / "blocks-00000000.log", 700)
    with pytest.raises(ClusterError, match="the copy from sequencer-0/fallback-el failed"):
        await back_up(cluster, tmp_path / "second")
    assert not (tmp_path / "second").exists()


@pytest.mark.release
@pytest.mark.parametrize("stage", ["copying", "verifying"])
async def test_interrupted_backup_leaves_nothing_and_can_be_repeated(stores, tmp_path: Path, stage):
    cluster = stores()
    running = asyncio.create_task(back_up(cluster, tmp_path / "backup"))
    if stage == "copying":
        cluster.on_read = running.cancel
    else:
        cluster.progress = lambda line: line.startswith(stage) and running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert not (tmp_path / "backup").exists()
    assert (await back_up(cluster, tmp_path / "backup"))["number"] == 8


@pytest.mark.extended
async def test_restore_is_an_event_of_the_restored_chain(stores, tmp_path: Path, capsys):
    await back_up(stores(), tmp_path / "backup")
    target = tmp_path / "restored"
    assert main(["restore", str(tmp_path / "backup"), "--data-dir", str(target)]) == 0
    capsys.readouterr()
    assert main(["trace", "events", "--data-dir", str(target), "--json"]) == 0
    (event,) = json.loads(capsys.readouterr().out)["events"]
    assert (event["kind"], event["detail"]) == ("operator", "restore")


async def test_restore_on_hosts_that_share_the_directory(stores, tmp_path: Path, monkeypatch):
    def call(addresses, function, *arguments):
        for _ in addresses:
            function(*arguments)

    hosts = Hosts(["a", "b", "edge"], ["a", "b"], call)
    monkeypatch.setattr("flashblocks.actors.operations.restore._connect", lambda address: nullcontext(hosts))
    monkeypatch.setattr("flashblocks.actors.operations.backup_files.CHUNK_BYTES", 1000)
    backup = tmp_path / "backup"
    target = tmp_path / "restored"
    await back_up(stores(blocks=2), backup, include_secrets=True)
    restore(backup, target, "auto", print)
    restored = contents(target)
    (events,) = (name for name in restored if name.startswith("events/"))
    assert restored == {**contents(backup / "files"), **{name: restored[name] for name in ("chain.json", events)}}
    assert json.loads(restored["chain.json"])["chain_id"] == 901
    with pytest.raises(ClusterError, match="is not an empty directory"):
        restore(backup, target, "auto", print)
    assert contents(target) == restored
    (backup / "files/jwt.hex").write_text("damaged")
    with pytest.raises(ClusterError, match="the backup is damaged"):
        restore(backup, tmp_path / "second", "auto", print)
    assert not (tmp_path / "second").exists()


def test_directory_of_a_killed_command_is_unusable_until_another_takes_over(tmp_path: Path):
    killed = NewDirectory(tmp_path)
    killed.begin()
    killed.append("files/chain.json", b"{")
    with pytest.raises(ChainMismatch, match="did not finish"):
        check_chain(tmp_path, ClusterOptions())
    with pytest.raises(ClusterError, match="was not finished"):
        restore(tmp_path, tmp_path.with_suffix(".restored"), None, print)
    second = NewDirectory(tmp_path)
    second.begin()
    killed.discard()
    with pytest.raises(ClusterError, match="another command is writing"):
        killed.finish()
    with pytest.raises(ClusterError, match="another command is writing"):
        killed.remove_marker()
    assert list(contents(tmp_path)) == [INCOMPLETE_FILE]
    second.finish()
    assert not list(tmp_path.iterdir())


def test_failed_command_spares_the_files_that_another_program_has_added(tmp_path: Path):
    directory = NewDirectory(tmp_path / "new")
    directory.begin()
    for name in ("files/chain.json", "backup.json", "genesis.json", "restored/size.json"):
        directory.append(name, b"{")
    (directory.path / "notes.txt").write_text("mine")
    NewDirectory(directory.path, directory.owner).begin()  # as before the next source of a backup
    directory.discard()
    assert [path.name for path in directory.path.iterdir()] == ["notes.txt"]


@pytest.mark.parametrize("table", [BLOCKS, ACCOUNT_NODES])
def test_verification_finds_missing_rows(stores, tmp_path: Path, table):
    (model,) = stores(blocks=6).models
    database = model.storage.files.database
    lost = [key for key, _ in database.scan(table) if key != BLOCKS + model.chain.head.hash[:16]]
    database.write(deleted=[key for key in lost if not key.startswith(b"y.")])
    shutil.copytree(model.directory, tmp_path / "copy", ignore=shutil.ignore_patterns(f"{DATABASE_FILE}-lock"))
    with pytest.raises(StoreCorrupt, match=r"is missing|does not descend"):
        verify_store(tmp_path / "copy", lambda *_: None)


@pytest.mark.extended
async def test_backup_to_a_share_works_but_it_cannot_hold_a_data_directory(stores, tmp_path: Path):
    with without_shared_mappings(tmp_path / "share") as share:
        assert (await back_up(stores(), share / "backup"))["number"] == 8
        with pytest.raises(ClusterError, match="does not support shared memory mappings"):
            restore(share / "backup", share / "data", None, print)
        assert [path.name for path in share.iterdir()] == ["backup"]
        restore(share / "backup", tmp_path / "restored", None, print)
        with pytest.raises(StoreError, match="does not support shared memory mappings"):
            Database(share / DATABASE_FILE)
    assert verify_store(tmp_path / "restored" / STORE_DIRECTORY, lambda *_: None).head.number == 8


@pytest.mark.parametrize("has_space", [True, False])
def test_slow_copy_releases_the_database_early_if_the_disk_has_space(tmp_path: Path, monkeypatch, has_space):
    def copy(read_ahead_after_s):
        monkeypatch.setattr(backup_source, "READ_AHEAD_AFTER_S", read_ahead_after_s)
        contents = backup_source._read_ahead(source(), tmp_path)
        return [(content, len(consumed)) for content in contents]

    def source():
        consumed.clear()
        for chunk in chunks:
            consumed.append(chunk)
            yield chunk

    monkeypatch.setattr(backup_source, "CHUNK_BYTES", 4)
    monkeypatch.setattr(backup_source, "READ_AHEAD_FREE_BYTES_MIN", 0 if has_space else 1 << 60)
    chunks = [number.to_bytes(4) for number in range(100)]
    consumed = []
    in_step = list(zip(chunks, range(1, 101), strict=True))
    ahead = list(zip(chunks, [1, 33, 65, 97, *[100] * 96], strict=True))
    assert copy(3600) == in_step
    assert copy(0) == (ahead if has_space else in_step)


@pytest.mark.parametrize("text", ["", "to do: finish the thesis"])
def test_another_programs_file_is_not_taken_for_the_marker(tmp_path, text):
    (tmp_path / "INCOMPLETE").write_text(text)
    (tmp_path / "files").mkdir()
    with pytest.raises(ClusterError, match="not an empty directory"):
        NewDirectory(tmp_path).begin()
    assert (tmp_path / "INCOMPLETE").read_text() == text
    assert (tmp_path / "files").exists()
