"""The host agent writes private files, reports its processes, and removes only its own run."""

import asyncio
import os
import shutil
import signal
import stat
import subprocess
from pathlib import Path

import msgspec
import pytest

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.ray_actor import format_pid_file
from flashblocks.actors.cluster.run_directory import RunDirectory, RunState
from flashblocks.actors.cluster.storage.stored_secrets import read_secrets
from flashblocks.actors.hosts.agent import HostAgent, check_undo, delivered_file_name, undo_options, undo_start
from flashblocks.actors.hosts.controller import complete_files
from flashblocks.actors.hosts.registry import HostReport
from flashblocks.actors.hosts.spec import ClusterSpec
from flashblocks.wire.durable import write_file
from tests.actors.hosts.example_spec import cluster_spec

MARKER = "00ff"


def encoded_state(marker: str = MARKER, ray_address: str = "10.0.0.1:6379", temporary: bool = True) -> bytes:
    return msgspec.json.encode(
        RunState(
            name="x",
            marker=marker,
            supervisor_pid=0,
            started_at=0.0,
            data_dir="",
            temporary_data=temporary,
            ports=(),
            ray_address=ray_address,
        )
    )


SPEC = msgspec.json.encode(cluster_spec())
FILES = {
    "genesis.json": b"{}",
    "jwt.hex": b"ab",
    "raft-password": b"cd",
    "order.json": SPEC,
    "state.json": encoded_state(),
}


@pytest.fixture
def agent(tmp_path: Path) -> HostAgent:
    return HostAgent(str(tmp_path / "x"), str(tmp_path / "x" / "data"), MARKER)


def test_delivered_files_are_private_and_fetchable(agent: HostAgent, tmp_path: Path) -> None:
    assert agent.fetch() == {}
    agent.deliver(FILES)
    for path in ("data/jwt.hex", "data/raft-password", "data/genesis.json", "order.json"):
        info = (tmp_path / "x" / path).stat()
        assert stat.S_IMODE(info.st_mode) == 0o600
    assert stat.S_IMODE((tmp_path / "x").stat().st_mode) == 0o700
    assert agent.fetch() == {name: content for name, content in FILES.items() if name != "state.json"}
    assert (tmp_path / "x" / delivered_file_name(MARKER)).exists()


@pytest.mark.parametrize("data_dir", ["file", "file/data"])
def test_unusable_data_directory_has_no_files_and_is_refused(tmp_path: Path, data_dir: str) -> None:
    (tmp_path / "file").touch()
    agent = HostAgent(str(tmp_path / "x"), str(tmp_path / data_dir), MARKER)
    assert agent.fetch() == {}
    assert agent.prepare() == f"{tmp_path / data_dir} must be a directory owned by uid {os.getuid()}"


def test_prepare_removes_files_of_previous_run(agent: HostAgent, tmp_path: Path) -> None:
    old = HostAgent(str(tmp_path / "x"), str(tmp_path / "x" / "data"), "0bad")
    old.deliver({**FILES, "state.json": encoded_state("0bad")})
    assert agent.prepare() == ""
    assert agent.fetch() == {}
    assert not (tmp_path / "x" / delivered_file_name("0bad")).exists()


def test_does_not_touch_single_machine_cluster(agent: HostAgent, tmp_path: Path) -> None:
    (tmp_path / "x").mkdir(mode=0o700)
    (tmp_path / "x" / "state.json").write_bytes(encoded_state("0bad", ray_address=""))
    assert "a single-machine cluster named 'x' runs on this host" in agent.prepare()
    with pytest.raises(RuntimeError, match="single-machine cluster"):
        agent.deliver(FILES)
    agent.remove()
    assert (tmp_path / "x" / "state.json").exists()


def test_prepare_makes_directories_private(agent: HostAgent, tmp_path: Path) -> None:
    RunDirectory("x", tmp_path).create()
    (tmp_path / "x" / "data" / "logs").mkdir(parents=True, mode=0o755)
    assert agent.prepare() == ""
    for path in ("x", "x/data", "x/notes"):
        assert stat.S_IMODE((tmp_path / path).stat().st_mode) == 0o700


def test_another_programs_directory_is_neither_used_nor_removed(agent: HostAgent, tmp_path: Path) -> None:
    (tmp_path / "x").mkdir(mode=0o700)
    (tmp_path / "x" / "state.json").write_text("{}")
    with pytest.raises(RuntimeError, match="has files that no cluster made"):
        agent.deliver(FILES)
    agent.remove()
    assert {path.name: path.read_text() for path in (tmp_path / "x").iterdir()} == {"state.json": "{}"}


def test_program_that_has_reused_a_pid_is_neither_reported_nor_signalled(agent: HostAgent, tmp_path: Path) -> None:
    agent.deliver(FILES)
    with subprocess.Popen(["sleep", "600"]) as other:
        (tmp_path / "x" / "notes" / "sequencer-0.conductor").write_text(f"{other.pid} serving {other.pid}:1")
        _, content = asyncio.run(agent.poll_report("", 0))
        is_sent = agent.send_signal(other.pid, signal.SIGKILL)
        other.terminate()
    assert msgspec.json.decode(content, type=HostReport).actors == {"sequencer-0.conductor": (0, False)}
    assert (is_sent, other.returncode) == (False, -signal.SIGTERM)


def test_rejects_file_in_place_of_directory(agent: HostAgent, tmp_path: Path) -> None:
    (tmp_path / "x").write_text("")
    assert agent.prepare() != ""


async def test_report_tracks_process_exit(agent: HostAgent, tmp_path: Path) -> None:
    agent.deliver(FILES)
    process = subprocess.Popen(["/bin/sleep", "1000"])  # noqa: ASYNC220
    try:
        pid_file = tmp_path / "x" / "notes" / "sequencer-0.conductor"
        pid_file.write_text(format_pid_file(process.pid, True))
        digest, content = await agent.poll_report("", 10.0)
        report = msgspec.json.decode(content, type=HostReport)
        assert report == HostReport(
            agent_pid=os.getpid(),
            delivered=True,
            order_version=1,
            actors={"sequencer-0.conductor": (process.pid, True)},
        )
        assert not agent.send_signal(os.getpid(), signal.SIGKILL)
        waiting = asyncio.create_task(agent.poll_report(digest, 60.0))
        assert agent.send_signal(process.pid, signal.SIGKILL)
        process.wait()
        _, content = await waiting
        assert msgspec.json.decode(content, type=HostReport).actors == {"sequencer-0.conductor": (0, False)}
    finally:
        process.kill()
        process.wait()


async def test_unchanged_report_is_returned_at_timeout(agent: HostAgent) -> None:
    agent.deliver(FILES)
    digest, _ = await agent.poll_report("", 10.0)
    assert (await agent.poll_report(digest, 0.0))[0] == digest


def stored_spec_version(agent: HostAgent) -> int:
    stored = agent.fetch().get("order.json")
    return msgspec.json.decode(stored, type=ClusterSpec).version if stored else 0


def rebooted_agent(tmp_path: Path, *, spec_version: int = 1, marker: str = MARKER) -> HostAgent:
    """Return the agent of a rebooted host, whose /tmp is cleared but whose data directory is intact."""
    files = {**FILES, "chain.json": b"{}", "state.json": encoded_state(temporary=False)}
    files["order.json"] = msgspec.json.encode(cluster_spec(version=spec_version))
    HostAgent(str(tmp_path / "x"), str(tmp_path / "kept"), MARKER).deliver(files)
    shutil.rmtree(tmp_path / "x")
    return HostAgent(str(tmp_path / "x"), str(tmp_path / "kept"), marker)


def test_rebooted_host_restores_spec_without_delivery(tmp_path: Path) -> None:
    agent = rebooted_agent(tmp_path, spec_version=2)
    assert stored_spec_version(agent) == 2
    assert (tmp_path / "x" / delivered_file_name(MARKER)).exists()
    assert stat.S_IMODE((tmp_path / "kept" / "order.json").stat().st_mode) == 0o600
    restored = msgspec.json.decode((tmp_path / "x" / "state.json").read_bytes(), type=RunState)
    assert restored == cluster_spec(version=2).run_state()


def test_running_host_takes_a_delivery_after_losing_its_records(tmp_path: Path) -> None:
    agent = HostAgent(str(tmp_path / "x"), str(tmp_path / "kept"), MARKER)
    agent.deliver(FILES)
    for path in (tmp_path / "x").iterdir():  # a cleaner deletes the old files
        if path.is_file():
            path.unlink()
    shutil.rmtree(tmp_path / "kept")  # the disk is replaced, and a component writes its log again
    (tmp_path / "kept/logs").mkdir(parents=True)
    (tmp_path / "kept/logs/builder-2.jsonl").touch()
    agent.deliver(FILES)
    assert "jwt.hex" in agent.fetch()


def test_ignores_stored_spec_of_another_run(tmp_path: Path) -> None:
    agent = rebooted_agent(tmp_path, marker="0bad")
    assert stored_spec_version(agent) == 0
    assert not (tmp_path / "x").exists()


def test_rebooted_host_without_secrets_waits_for_controller(tmp_path: Path) -> None:
    rebooted_agent(tmp_path)
    shutil.rmtree(tmp_path / "x")
    (tmp_path / "kept" / "jwt.hex").unlink()
    agent = HostAgent(str(tmp_path / "x"), str(tmp_path / "kept"), MARKER)
    assert stored_spec_version(agent) == 1
    assert not (tmp_path / "x").exists()


def test_keeps_newest_spec_until_run_is_removed(agent: HostAgent, tmp_path: Path) -> None:
    agent.deliver(FILES)
    agent.deliver({"order.json": msgspec.json.encode(cluster_spec(version=3))})
    assert stored_spec_version(agent) == 3
    agent.remove()
    assert stored_spec_version(agent) == 0
    assert stored_spec_version(HostAgent(str(tmp_path / "x"), str(tmp_path / "x" / "data"), MARKER)) == 0


def test_another_chain_is_not_overwritten(agent: HostAgent, tmp_path: Path) -> None:
    agent.deliver({**FILES, "chain.json": b"{}"})
    agent.deliver({**FILES, "chain.json": b"{}", "genesis.json": b'{"config": "with another fork time"}'})
    with pytest.raises(RuntimeError, match="another chain"):
        agent.deliver({**FILES, "chain.json": b'{"other": 1}'})
    assert (tmp_path / "x" / "data" / "chain.json").read_bytes() == b"{}"


def test_persistent_data_directory_outlives_run(tmp_path: Path) -> None:
    agent = HostAgent(str(tmp_path / "x"), str(tmp_path / "kept"), MARKER)
    agent.deliver({**FILES, "state.json": encoded_state(temporary=False)})
    agent.remove()
    assert not (tmp_path / "x").exists()
    assert (tmp_path / "kept" / "jwt.hex").read_bytes() == b"ab"
    assert not (tmp_path / "kept" / "order.json").exists()


@pytest.mark.parametrize(
    ("runs", "is_kept"), [(["failed"], False), (["crashed", "failed"], True), (["crashed", "down"], False)]
)
def test_temporary_chain_outlives_a_crash_and_a_failed_start_but_not_down(runs, is_kept, tmp_path: Path) -> None:
    for marker in runs:
        agent = HostAgent(str(tmp_path / "x"), str(tmp_path / "home/data"), marker)
        agent.deliver({**FILES, "chain.json": b"{}", "state.json": encoded_state(marker)})
    undo_start(agent) if marker == "failed" else agent.remove()
    assert not (tmp_path / "x").exists()
    assert (tmp_path / "home/data/chain.json").exists() == (tmp_path / "home/data").exists() == is_kept


def test_reports_busy_port(agent: HostAgent) -> None:
    import socket

    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        assert agent.busy_addresses([("127.0.0.1", port), ("127.0.0.1", 0)]) == [f"127.0.0.1:{port}"]


def test_delivery_to_an_edge_host_keeps_the_raft_password_in_a_shared_directory(agent: HostAgent) -> None:
    agent.deliver(FILES)
    agent.deliver({name: content for name, content in FILES.items() if name != "raft-password"})
    assert agent.fetch()["raft-password"] == FILES["raft-password"]


@pytest.mark.parametrize("has_group", [True, False])
def test_rotation_on_an_edge_host_keeps_the_raft_password_only_for_a_group_in_its_directory(
    agent: HostAgent, tmp_path: Path, has_group: bool
) -> None:
    agent.deliver(FILES)
    if has_group:
        (tmp_path / "x/data/sequencer-0").mkdir()
    agent.write_secrets({"jwt.hex": b"ab", "jwt.hex.next": b"12", "raft-password": b"cd", "raft-password.next": b"34"})
    agent.write_secrets({"jwt.hex": b"12"})
    password = {"raft-password": b"cd", "raft-password.next": b"34"} if has_group else {}
    assert read_secrets(tmp_path / "x/data") == {"jwt.hex": b"12", **password}


@pytest.mark.parametrize("failing", ["size.json", "settings.json", "order.json"])
async def test_delivery_to_a_full_disk_is_not_reported_as_done(agent: HostAgent, monkeypatch, failing: str) -> None:
    def write(path: Path, content: bytes, **options: bool) -> None:
        if path.name == failing:
            Path("/dev/full").write_bytes(content)
        write_file(path, content, **options)

    async def version() -> int:
        return msgspec.json.decode((await agent.poll_report("", 0))[1], type=HostReport).order_version

    agent.deliver(FILES)
    newer = FILES | {"order.json": msgspec.json.encode(cluster_spec().with_host_replaced("10.0.0.12", "10.0.0.99"))}
    with monkeypatch.context() as patch:
        patch.setattr("flashblocks.actors.hosts.agent.write_file", write)
        with pytest.raises(OSError, match="No space"):
            agent.deliver(newer)
    assert await version() == 1
    agent.deliver(newer)
    assert await version() == 2


def test_failed_start_is_undone_unless_the_agent_has_restarted(tmp_path: Path) -> None:
    arguments = str(tmp_path / "x"), str(tmp_path / "data"), MARKER
    stored, _ = complete_files([], cluster_spec())
    earlier = HostAgent(*arguments)
    earlier.deliver({**stored, "order.json": SPEC, "state.json": encoded_state(temporary=False)})
    earlier.remove()
    before = {path: path.read_bytes() for path in (tmp_path / "data").glob("*.json")}
    spec = cluster_spec(options=ClusterOptions(name="x", upgrades={"lagoon": 2**40}, keep_blocks=1_000))
    RunDirectory("x", tmp_path).create()
    (tmp_path / "x/order.json").write_bytes(msgspec.json.encode(spec))  # as on the host on which `up` runs
    agent = HostAgent(*arguments)
    agent.deliver({**complete_files([stored], spec)[0], "order.json": msgspec.json.encode(spec)})
    assert check_undo(HostAgent(*arguments)) == (False, True)
    assert check_undo(agent) == (True, False)
    undo_options(agent, keep_rules=False)
    assert {path: path.read_bytes() for path in before} == before
