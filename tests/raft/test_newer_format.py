"""Intact data from a newer release stops a member with advice, and is never quarantined as damaged."""

import msgspec
import pytest

from flashblocks.raft import records, snapshot_format
from flashblocks.raft.journal import SNAPSHOT_FILE, JournalDamaged, NewerFormat
from flashblocks.raft.node import RaftNode
from flashblocks.raft.settings import RaftSettings
from flashblocks.replicated_state.state import SNAPSHOT_VERSION
from flashblocks.replicated_state.state_machine import Claim, StateMachine
from tests.support.ports import free_ports


@pytest.fixture
async def node(tmp_path):
    settings = RaftSettings(
        node_id="n0",
        peers={"n0": f"127.0.0.1:{free_ports(1)[0]}"},
        data_dir=tmp_path,
        password=bytes(32),
        genesis_number=0,
        genesis_hash=bytes(32),
        segment_bytes=65_536,
    )
    node = RaftNode(settings)
    yield node
    await node.close()


def write_snapshot(path) -> None:
    header = snapshot_format.SnapshotHeader((b"", 1, 1), (b"", 2, 1))
    path.write_bytes(snapshot_format.SnapshotEncoder(header, StateMachine(0, bytes(32)).state).read(1 << 20))


@pytest.mark.parametrize("changed", ["segment", "snapshot file", "state"])
async def test_newer_files_are_refused_without_counting_as_damage(node, tmp_path, monkeypatch, changed):
    with monkeypatch.context() as newer_release:
        if changed == "segment":
            newer_release.setattr(records, "MAGIC", records.MAGIC[:-1] + b"\x09")
        await node.start()
        await node.close()
        if changed == "snapshot file":
            newer_release.setattr(snapshot_format, "MAGIC", snapshot_format.MAGIC[:-1] + b"\x09")
        if changed == "state":
            header = msgspec.msgpack.encode([SNAPSHOT_VERSION + 1, {"another": "layout"}])
            newer_release.setattr(
                snapshot_format, "snapshot_parts", lambda _: [len(header).to_bytes(4, "big") + header]
            )
        write_snapshot(tmp_path / SNAPSHOT_FILE)
    with pytest.raises(NewerFormat, match="run that release") as raised:
        await node.start()
    assert not isinstance(raised.value, JournalDamaged)
    assert changed == "state" or "has format 9, but this release reads format 1;" in str(raised.value)


@pytest.mark.parametrize("pattern", ["log-*.segment", SNAPSHOT_FILE])
async def test_flipped_bit_in_the_format_number_is_damage(node, tmp_path, pattern):
    await node.start()
    await node.close()
    write_snapshot(tmp_path / SNAPSHOT_FILE)
    path = next(tmp_path.glob(pattern))
    data = bytearray(path.read_bytes())
    data[7] ^= 2
    path.write_bytes(data)
    with pytest.raises(JournalDamaged):
        await node.start()


async def test_unknown_command_stops_the_member_with_advice(node, monkeypatch, until):
    monkeypatch.setattr("flashblocks.raft.node.encode_command", lambda _: msgspec.msgpack.encode(["future", 1]))
    await node.start()
    await until(lambda: node.is_leader)
    await node.propose(Claim(1, "n0"), 60.0)
    await until(lambda: node.fault is not None)
    assert node.fault.startswith("NewerFormat")
    assert "run that release" in node.fault
