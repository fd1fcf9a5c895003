"""`/ws?faults=` over real sockets: one subscriber's stream fails, and the others' does not."""

import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosedError, InvalidStatus

from tests.actors.websocket_proxy.upstreams import ProxyHarness, flashblock_frame, last_index, position_of

pytestmark = pytest.mark.usefixtures("idle_clock")

POSITIONS = [(number, index) for number in (7, 8, 9) for index in range(last_index + 1)]


async def publish(cluster):
    """Publish all positions, and check that an ordinary subscriber receives them."""
    async with connect(cluster.url) as ordinary:
        cluster.conductors[0].publish(*(flashblock_frame(*each) for each in POSITIONS))
        assert [position_of(await ordinary.recv()) for _ in POSITIONS] == POSITIONS


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ("gaps", POSITIONS[::2]),
        ("duplicates", [(7, 0), (7, 1), (7, 1), (7, 2), (7, 2)]),
        ("missing-tail", [(7, 0), (7, 1), (7, 2), (8, 0), (9, 0)]),
    ],
)
async def test_fault_changes_what_one_subscriber_receives(fault, expected):
    async with ProxyHarness() as cluster, connect(f"{cluster.url}?faults={fault}&rate=1", max_queue=None) as client:
        await publish(cluster)
        assert [position_of(await client.recv()) for _ in expected] == expected


async def test_reset_ends_the_connection_without_a_close_frame():
    async with ProxyHarness() as cluster, connect(f"{cluster.url}?faults=reset&rate=1") as client:
        await publish(cluster)
        with pytest.raises(ConnectionClosedError) as closed:
            async for message in client:
                assert position_of(message)[0] == 7
        assert closed.value.rcvd is None


@pytest.mark.parametrize(
    ("faults", "settings", "headers", "status"),
    [
        ("stale-state", {}, {}, 400),
        ("gaps", {"allow_faults": "never"}, {}, 403),
        ("gaps", {}, {"X-Forwarded-For": "10.1.2.3"}, 403),
    ],
)
async def test_unknown_and_forbidden_faults_are_rejected(faults, settings, headers, status):
    async with ProxyHarness(**settings) as cluster:
        with pytest.raises(InvalidStatus) as rejected:
            await connect(f"{cluster.url}?faults={faults}", additional_headers=headers)
        assert rejected.value.response.status_code == status


async def test_mistyped_parameters_are_rejected_and_unrelated_ones_are_not():
    mistakes = ("fault=gaps", "Faults=all", "failures=gaps,reset", "gaps", "faults=gaps&rte=1")
    unrelated = (
        "token=abc",
        "faults=",
        "rate=1&seed=1",
        "date=1&default=all",
        "faults=gaps&token=abc&client=a&announce=true&format=text&match=all",
    )
    async with ProxyHarness() as cluster:
        for query in (*mistakes, "faults=gaps&faults=reset", "faults=gaps&Seed=1"):
            with pytest.raises(InvalidStatus, match="400"):
                await connect(f"{cluster.url}?{query}")
        for query in unrelated:
            async with connect(f"{cluster.url}?{query}") as client:
                assert client.response.status_code == 101


async def test_faults_are_forbidden_by_default_on_a_public_address(monkeypatch):
    monkeypatch.setattr("flashblocks.actors.websocket_proxy.subscribers.is_loopback", lambda host: False)
    async with ProxyHarness() as cluster:
        with pytest.raises(InvalidStatus, match="403"):
            await connect(f"{cluster.url}?faults=gaps")
