"""`flashblocks trace` and `incident` right after an event, while a running cluster has yet to report or export it."""

import asyncio
import json
import tempfile
import time
from pathlib import Path

import pytest
import pytest_asyncio
import structlog

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE, claim_name
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.actors.local.start import write_state
from flashblocks.cli import leader
from flashblocks.cli.main import main
from flashblocks.cli.status import conductor_status
from flashblocks.cli.trace import command as trace
from flashblocks.cli.trace import last_failover
from flashblocks.tracing import names
from flashblocks.tracing.conductor_spans import BlockTrace
from flashblocks.tracing.context import transaction_root
from flashblocks.tracing.failover_spans import FailoverTrace
from flashblocks.tracing.stages import StageRecorder
from flashblocks.tracing.tracer import create_tracer
from flashblocks.tracing.transaction_spans import SendTrace
from tests.cli.stream_frames import frame
from tests.promises.survey import missing_keys
from tests.support.endpoints import write_endpoints
from tests.support.stubs import responding
from tests.support.waiting import WAIT_S_MAX, until
from tests.tracing.tracer_harness import record_failover

GROUP = "sequencer-1"
TX = b"\x11" * 32


class Conductor:
    """The status and the spans of a cluster's only conductor, which change only when the test says so."""

    def __init__(self, data_dir):
        self.data_dir = data_dir
        self.stages = StageRecorder(create_tracer("conductor", GROUP, data_dir / GROUP, {}))
        self.failover = FailoverTrace(self.stages, 901, GROUP)
        self.fields = {"role": "leader", "publishing": True, "epoch": 4, "number": 22, "index": 4}
        self.polls = 0
        self.polls_before_story = None
        self.reads = 0

    async def status(self):
        self.polls += 1
        return self.fields | {"component": "conductor", "last_failover": self.failover.last_summary}

    async def story(self):
        self.polls_before_story = self.polls
        return []

    async def report(self, **fields):
        """Change the status, and wait until the command has seen it and asked again."""
        self.fields |= fields
        seen = self.polls + 2
        await until(lambda: self.polls >= seen, "another status query")

    async def wait_for_read(self):
        """Wait until the command has read the trace files, and has come back to read them again."""
        seen = self.reads + 2
        await until(lambda: self.reads >= seen, "another read of the trace files")


@pytest_asyncio.fixture
async def conductor(tmp_path, monkeypatch):
    conductor = Conductor(tmp_path)
    methods = {"flashblocks_status": conductor.status, "flashblocks_story": conductor.story}
    server = RpcServer("127.0.0.1", 0, methods, name="conductor", log=structlog.get_logger())
    await server.start()
    poll = trace._poll

    def poll_and_count(read, *arguments):
        def read_and_count():
            conductor.reads += 1
            return read()

        return poll(read_and_count, *arguments)

    monkeypatch.setattr(trace, "_poll", poll_and_count)
    for module in (conductor_status, trace):
        monkeypatch.setattr(module, "POLL_S", 0.01)
    monkeypatch.setattr(trace, "EXPORT_S_MAX", WAIT_S_MAX)
    monkeypatch.setattr(last_failover, "FAILOVER_S_MAX", WAIT_S_MAX)
    with tempfile.TemporaryDirectory(prefix="fb-") as root:
        monkeypatch.setenv(ROOT_VARIABLE, root)
        claim = claim_name("default")
        write_state(claim, tmp_path, False, ())
        (tmp_path / "jwt.hex").write_text("11" * 32)
        groups = [{"name": GROUP, "actors": {"conductor": {"rpc": server.url}}}]
        write_endpoints(claim.directory.endpoints, groups=groups, jwt_secret=str(tmp_path / "jwt.hex"))
        yield conductor
        claim.release()
    await server.close()
    conductor.stages.close()


def start(*words: str | Path) -> asyncio.Task[int]:
    return asyncio.create_task(asyncio.to_thread(main, list(map(str, words))))


async def printed_trace(command, capsys):
    assert await command == 0
    found = json.loads(capsys.readouterr().out)
    assert found["complete"]
    return found


@pytest.mark.parametrize("has_earlier_failover", [False, True])
@pytest.mark.parametrize("by_directory", [False, True])
async def test_failover_in_progress_is_awaited(conductor, capsys, has_earlier_failover, by_directory):
    if has_earlier_failover:
        record_failover(conductor.failover, 4, 10.0)
        conductor.stages.tracer.flush()
    conductor.fields |= {"role": "follower", "publishing": False}
    command = start("trace", "last-failover", "--json", *(["--data-dir", conductor.data_dir] if by_directory else []))
    await conductor.report()
    await conductor.report(role="leader")
    await conductor.report(publishing=True, epoch=5)
    conductor.failover.on_leadership_changed(False, 19.0)
    record_failover(conductor.failover, 5, 20.0)
    assert (await printed_trace(command, capsys))["spans"][0]["attributes"][names.EPOCH] == 5


async def test_reported_failover_is_awaited_until_it_is_exported(conductor, capsys, tmp_path_factory):
    record_failover(conductor.failover, 3, 10.0)
    conductor.stages.tracer.flush()
    elsewhere = tmp_path_factory.mktemp("unexported")
    stages = StageRecorder(create_tracer("conductor", GROUP, elsewhere, {}))
    conductor.failover = FailoverTrace(stages, 901, GROUP)
    record_failover(conductor.failover, 4, 20.0)
    stages.close()
    command = start("trace", "last-failover", "--json")
    await conductor.wait_for_read()
    elsewhere.rename(conductor.data_dir / "exported")
    assert (await printed_trace(command, capsys))["spans"][0]["attributes"][names.EPOCH] == 4


async def test_epoch_of_a_rewind_is_not_a_failover(conductor, capsys):
    record_failover(conductor.failover, 3, 10.0)
    command = start("trace", "last-failover", "--json")
    await conductor.report()
    conductor.fields["index"] += 1
    assert (await printed_trace(command, capsys))["spans"][0]["attributes"][names.EPOCH] == 3


async def test_without_a_leader_the_previous_failover_comes_with_a_notice(conductor, capsys, monkeypatch):
    monkeypatch.setattr(last_failover, "FAILOVER_S_MAX", 0.1)
    record_failover(conductor.failover, 4, 10.0)
    conductor.stages.tracer.flush()
    conductor.fields["role"] = "follower"
    assert await start("trace", "last-failover") == 0
    printed = capsys.readouterr()
    assert "epoch 4" in printed.out
    assert "a failover may be unfinished" in printed.err


async def test_restart_of_the_only_group_is_not_a_failover(conductor, capsys):
    conductor.failover.on_leadership_changed(True, 9.0)
    conductor.failover.on_local_claim(4, 9.1)
    conductor.failover.on_committed(GROUP, 4, 1, 0, 9.2)
    assert await start("trace", "last-failover") == 1
    assert "flashblocks scale --groups 3" in capsys.readouterr().err


async def test_open_block_is_awaited(conductor, capsys):
    command = start("trace", "22", "--json")
    await conductor.wait_for_read()
    blocks = BlockTrace(conductor.stages, 901, GROUP)
    blocks.on_sealed(22, GROUP, b"\3" * 8, b"\x22" * 32, 4, 3.0)
    blocks.on_sealed(23, GROUP, b"\4" * 8, b"\x23" * 32, 4, 5.0)
    assert (await printed_trace(command, capsys))["name"] == names.BLOCK


@pytest.mark.extended
async def test_transaction_is_awaited_until_every_component_has_exported(conductor, capsys, monkeypatch):
    monkeypatch.setattr(trace, "EXPORT_S", WAIT_S_MAX)
    now = time.time()
    sends = SendTrace(conductor.stages, names.SEND)
    sends.on_accepted(TX, now - 0.2, now - 0.2, "")
    sends.on_included("", 22, 3, [TX], now, now)
    conductor.stages.tracer.flush()
    command = start("trace", "0x" + TX.hex(), "--json")
    await conductor.wait_for_read()
    conductor.stages.tracer.record_span(transaction_root(TX), names.COMMIT, now - 0.1, now, {})
    conductor.stages.tracer.flush()
    await conductor.wait_for_read()
    monkeypatch.setattr(trace, "EXPORT_S", 0.0)
    assert names.COMMIT in {span["name"] for span in (await printed_trace(command, capsys))["spans"]}


async def test_incident_waits_for_a_failover_in_progress(conductor):
    conductor.fields["role"] = "follower"
    command = start("incident")
    await conductor.report()
    assert conductor.polls_before_story is None
    record_failover(conductor.failover, 4, 10.0)
    conductor.fields["role"] = "leader"
    await command
    assert conductor.polls_before_story == conductor.polls


@pytest.mark.parametrize(("took_ms", "pause_ms"), [(145.0, 500.0), (0.0, None)], ids=["moved", "already led"])
async def test_transfer_reports_the_pause_of_its_own_failover(conductor, capsys, monkeypatch, took_ms, pause_ms):
    moved = {"group": GROUP, "epoch": 4, "active": True, "took_ms": took_ms}
    monkeypatch.setattr("flashblocks.actors.operations.transfer.transfer", responding(dict(moved)))
    record_failover(conductor.failover, 4, 10.0)
    assert await start("leader", "transfer", "--json") == 0
    assert json.loads(capsys.readouterr().out) == moved | {"failover_pause_ms": pause_ms}


@pytest.mark.parametrize("options", [[], ["--json"]], ids=["text", "json"])
async def test_kill_waits_for_the_successors_claim_and_first_flashblock(conductor, capsys, monkeypatch, options):
    monkeypatch.setattr("flashblocks.chaos.faults.process.send_signal", lambda *_: None)
    conductor.fields |= {"active": True, "owner": GROUP, "epoch": 2}
    command = start("leader", "kill", *options)
    await conductor.report()
    await conductor.report(epoch=3, owner="sequencer-0")
    await conductor.report(epoch=4, owner=GROUP)
    record_failover(conductor.failover, 4, 10.0)
    assert await command == 0
    printed = capsys.readouterr().out
    if options:
        assert not missing_keys("leader kill", json.loads(printed))
    else:
        assert printed.startswith(f"{GROUP} leads now, epoch 4\nfailover pause 500.0 ms, ")
        assert printed.endswith("flashblocks are normally 200 ms apart\n")


async def test_kill_reports_a_silence_that_outlasts_the_failover():
    server = FrameServer("127.0.0.1", 0, greet=lambda query: [frame(9, 0)])
    await server.start()
    arrivals = []
    listening = asyncio.create_task(leader._record_arrivals([f"ws://127.0.0.1:{server.port}/ws"], arrivals))
    await until(lambda: arrivals, "the first flashblock")
    killed_at = time.monotonic()
    measuring = asyncio.create_task(leader._measure_silence_ms(arrivals, killed_at))
    await asyncio.sleep(0)
    assert not measuring.done()
    arrivals.append(killed_at + 600)
    assert await measuring >= 600_000
    assert await leader._measure_silence_ms(arrivals, arrivals[0] - 1) is None  # it connected after the kill
    listening.cancel()
    await asyncio.gather(listening, return_exceptions=True)
    await server.close()
