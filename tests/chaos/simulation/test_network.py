import asyncio
import weakref

import pytest

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.simulation.kernel import Process, VirtualClock
from flashblocks.chaos.simulation.network import LINK_SILENCE_S, Network, PathImpairment, ReconnectingLink
from flashblocks.wire.jsonrpc import RpcError


class Echo:
    """A fake component that responds to calls and echoes link messages."""

    def __init__(self, process, disk):
        self.process = process
        self.disk = disk
        self.received = []
        self.peers = []
        self.lost_peers = 0

    def start(self):
        self.disk["starts"] = self.disk.get("starts", 0) + 1
        self.process.ports.update(double=self.double, slowly=self.slowly, link=self)

    def double(self, number):
        if number < 0:
            raise RpcError(-32000, "negative")
        return 2 * number

    async def slowly(self, number):
        await asyncio.sleep(1.0)
        return number

    def on_peer(self, peer, start):
        self.peers.append(peer)
        peer.to_client(("hello", start))

    def on_peer_frame(self, peer, message):
        self.received.append(message)
        peer.to_client(("echo", message))

    def on_peer_lost(self, peer):
        self.lost_peers += 1


class NetworkHarness:
    def __init__(self):
        self.clock = VirtualClock(3)
        self.network = Network(self.clock)
        self.slot = self.network.add("echo", "far", Echo, {})
        self.slot.start()
        self.caller = Process(self.clock, "caller", "near")
        self.outcomes = []

    @property
    def echo(self):
        return self.slot.component

    def call(self, method, *arguments, timeout_s=5.0):
        async def work():
            try:
                answer = await self.network.call(self.caller, "echo", method, *arguments, timeout_s=timeout_s)
            except (RpcRejected, RpcNoResponse) as error:
                answer = (type(error).__name__, str(error))
            self.outcomes.append((round(self.clock.now, 1), answer))

        self.caller.spawn(work())

    def link(self):
        self.frames = []
        self.changes = []
        return ReconnectingLink(
            self.network, self.caller, "echo:link", self.frames.append, self.changes.append, start=lambda: "here"
        )


@pytest.fixture
def harness():
    return NetworkHarness()


def test_call_returns_result_rejection_or_timeout(harness):
    harness.call("double", 4)
    harness.call("double", -1)
    harness.call("slowly", 7)
    harness.call("slowly", 8, timeout_s=0.5)
    harness.clock.run(3.0)
    outcomes = sorted(harness.outcomes, key=str)
    assert outcomes == [
        (0.0, ("RpcRejected", "negative (-32000)")),
        (0.0, 8),
        (0.5, ("RpcNoResponse", "timeout")),
        (1.0, 7),
    ]


def test_dead_server_fails_calls_immediately_and_partition_by_timeout(harness):
    harness.call("slowly", 1)
    harness.clock.run(0.5)
    harness.slot.kill()
    harness.clock.run(0.6)
    harness.call("double", 1)
    harness.clock.run(0.7)
    harness.slot.start()
    harness.network.cut_path("near", "far")
    harness.call("double", 2, timeout_s=2.0)
    harness.clock.run(4.0)
    assert [answer for _, answer in harness.outcomes] == [
        ("RpcNoResponse", "connection closed"),
        ("RpcNoResponse", "connection refused"),
        ("RpcNoResponse", "timeout"),
    ]
    assert [at for at, _ in harness.outcomes] == [0.5, 0.6, 2.7]
    assert harness.slot.disk == {"starts": 2}, "what is on the disk outlives the process"


@pytest.mark.parametrize("port", ["double", "link"])
def test_cut_of_one_port_spares_the_others(harness, port):
    link = harness.link()
    harness.clock.run(1.0)
    harness.network.cut_path("near", f"echo:{port}")
    harness.call("double", 2, timeout_s=1.0)
    link.send("frame")
    harness.clock.run(6.0)
    assert (harness.outcomes == [(1.0, 4)]) == (port != "double")
    assert link.connected == (harness.echo.received == ["frame"]) == (port != "link")


def test_lost_response_times_out_although_call_executed(harness):
    harness.network.cut_path("far", "near")
    harness.call("double", 2, timeout_s=1.0)
    harness.clock.run(2.0)
    assert harness.outcomes == [(1.0, ("RpcNoResponse", "timeout"))]


def test_impaired_path_loses_calls_and_delays_the_messages_of_a_link(harness):
    link = harness.link()
    harness.clock.run(1.0)
    harness.network.impairments[("near", "far")] = PathImpairment(0.3, 0.2)
    for number in range(200):
        harness.call("double", number, timeout_s=1.0)
        link.send(number)
    harness.clock.run(3.0)
    assert 20 < [answer for _, answer in harness.outcomes].count(("RpcNoResponse", "timeout")) < 100
    assert harness.echo.received == list(range(200))


def test_link_keeps_order_and_stalls_during_partition(harness):
    link = harness.link()
    harness.clock.run(1.0)
    assert harness.changes == [True] and harness.frames == [("hello", "here")]
    for number in range(5):
        link.send(number)
    harness.network.cut_path("near", "far")
    for number in range(5, 10):
        link.send(number)
    harness.clock.run(2.0)
    assert harness.echo.received == []
    harness.network.restore_path("near", "far")
    harness.clock.run(3.0)
    assert harness.echo.received == list(range(10))
    assert harness.frames[1:] == [("echo", number) for number in range(10)]
    assert harness.changes == [True]


def test_link_breaks_after_long_silence_and_reconnects(harness):
    harness.link()
    harness.clock.run(1.0)
    harness.network.cut_path("far", "near")
    harness.clock.run(1.0 + LINK_SILENCE_S + 0.1)
    assert harness.changes == [True, False] and harness.echo.lost_peers == 1
    harness.network.restore_all()
    harness.clock.run(7.0)
    assert harness.changes == [True, False, True]


def test_link_breaks_immediately_on_death_and_later_on_hang(harness):
    harness.link()
    harness.clock.run(1.0)
    harness.slot.kill()
    harness.clock.run(1.1)
    assert harness.changes == [True, False]
    harness.slot.start()
    harness.clock.run(3.0)
    harness.slot.pause()
    harness.clock.run(4.0)
    assert harness.changes == [True, False, True]
    harness.clock.run(3.0 + LINK_SILENCE_S + 0.1)
    assert harness.changes == [True, False, True, False]
    harness.slot.wake()
    harness.clock.run(10.0)
    assert harness.changes[-1] is True


def test_lifeline_reports_death_and_restart_but_not_hang(harness):
    news = []
    harness.network.watch(harness.caller, "echo", lambda up: news.append((round(harness.clock.now, 1), up)))
    harness.clock.run(1.0)
    harness.slot.pause()
    harness.clock.run(2.0)
    harness.slot.wake()
    harness.slot.kill()
    harness.clock.run(3.0)
    harness.slot.start()
    harness.clock.run(4.0)
    assert [up for _, up in news] == [True, False, True]
    assert news[1][0] == 2.0


def test_paused_process_handles_queued_messages_on_wake(harness):
    harness.slot.pause()
    harness.call("double", 3)
    harness.clock.run(1.0)
    assert harness.outcomes == []
    harness.slot.wake()
    harness.clock.run(2.0)
    assert harness.outcomes == [(1.0, 6)]


def test_result_is_freed_before_the_calls_timeout():
    harness = NetworkHarness()
    harness.echo.process.ports["large"] = set
    harness.call("large")
    harness.clock.run(1.0)
    result = weakref.ref(harness.outcomes.pop()[1])
    assert result() is None
