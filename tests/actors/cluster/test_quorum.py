"""The loss of the quorum is one event, and a failover or the loss of a minority is none."""

import asyncio

import pytest
import structlog

from flashblocks.actors.cluster.event_recorder import EventRecorder
from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.quorum import QuorumWatch
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.tracing.events import Kind, read_events
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from tests.support.endpoints import write_endpoints
from tests.support.waiting import until

NAMES = ("sequencer-0", "sequencer-1", "sequencer-2")


class Conductors:
    """Three conductors, of which those in `alive` respond, and those in `linked` reach each other."""

    def __init__(self):
        self.leader = ""
        self.alive = set(NAMES)
        self.linked = set(NAMES)
        self.events = []
        self.watch = None
        self.leader_polls = 0

    def methods(self, name):
        def method(result):
            async def call():
                if name not in self.alive:
                    raise RpcError(SERVER_ERROR, "gone")
                return result()

            return call

        def is_leader():
            self.leader_polls += 1
            return name == self.leader

        def status():
            connected = sorted(self.linked - {name}) if name in self.linked else []
            return {"role": "leader" if name == self.leader else "follower", "raft": {"connected": connected}}

        return {
            "conductor_leader": method(is_leader),
            "flashblocks_status": method(status),
            "conductor_clusterMembership": method(lambda: {"servers": [{"id": each, "suffrage": 0} for each in NAMES]}),
        }

    async def settle(self, **state):
        vars(self).update(state)
        self.events.clear()
        for _ in range(5):
            await self.watch.poll()
        return [(each.kind, each.detail) for each in self.events]


@pytest.fixture
async def conductors(tmp_path, monkeypatch):
    monkeypatch.setattr("flashblocks.actors.cluster.client.STATUS_S_MAX", 60.0)
    conductors = Conductors()
    log = structlog.wrap_logger(structlog.ReturnLogger())
    servers = {name: RpcServer("127.0.0.1", 0, conductors.methods(name), name=name, log=log) for name in NAMES}
    for server in servers.values():
        await server.start()
    groups = [{"name": name, "actors": {"conductor": {"rpc": server.url}}} for name, server in servers.items()]
    conductors.watch = QuorumWatch(
        write_endpoints(tmp_path / "endpoints.json", groups=groups), conductors.events.append
    )
    yield conductors
    await conductors.watch.close()
    for server in servers.values():
        await server.close()


async def test_start_election_and_isolated_member_are_no_events(conductors):
    assert await conductors.settle(linked=set()) == []
    assert await conductors.settle(linked=set(NAMES), leader=NAMES[0]) == []
    assert await conductors.settle(linked=set(NAMES[1:]), leader="") == []
    assert await conductors.settle(leader=NAMES[1]) == []


@pytest.mark.parametrize(
    ("state", "detail"),
    [
        ({"linked": set()}, "1 of 3 voters can take part, and 2 are needed"),
        ({"alive": {NAMES[2]}}, "1 of 3 voters can take part, and 2 are needed"),
        ({"alive": set()}, "no conductor responds"),
    ],
)
async def test_loss_and_return_are_one_event_each(conductors, state, detail):
    await conductors.settle(leader=NAMES[0])
    assert await conductors.settle(leader="", **state) == [(Kind.QUORUM_LOST, detail)]
    back = await conductors.settle(leader=NAMES[1], alive=set(NAMES), linked=set(NAMES))
    assert back == [(Kind.QUORUM_BACK, "sequencer-1 leads")]


async def test_running_recorder_takes_over_the_watch(conductors, tmp_path):
    conductors.leader = NAMES[0]
    recorder = EventRecorder(HostPaths(tmp_path / "data", tmp_path))
    recorder.start()
    try:
        await until((tmp_path / "data").is_dir, "the recorder runs")
        recorder.watches_quorum = True
        await until(lambda: conductors.leader_polls, "it has found the leader")
        conductors.alive = set()
        await until(lambda: read_events(tmp_path / "data", 0), "it has recorded an event")
    finally:
        await asyncio.to_thread(recorder.stop)
    assert [span.name for span in read_events(tmp_path / "data", 0)] == ["quorum-lost cluster"]
