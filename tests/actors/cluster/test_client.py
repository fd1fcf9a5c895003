"""The calls with which `ClusterClient` transfers leadership."""

import pytest

from flashblocks.actors.cluster.client import ClusterClient, ClusterError
from tests.support.endpoints import make_group

LEADER = make_group("sequencer-0", conductor={"rpc": "http://leader"})
SERVERS = [{"id": f"sequencer-{number}", "addr": f"host-{number}:5050"} for number in range(3)]


class RecordingClient(ClusterClient):
    def __init__(self):
        self.calls = []

    def client(self, url):
        assert url == "http://leader"
        return self

    async def call(self, method, *params, timeout_s):
        self.calls.append((method, *params))
        return {"servers": SERVERS}


@pytest.mark.parametrize(
    ("successor", "expected"),
    [
        (None, ("conductor_transferLeader",)),
        ("sequencer-2", ("conductor_transferLeaderToServer", "sequencer-2", "host-2:5050")),
    ],
)
async def test_transfer_names_the_chosen_successor(successor, expected):
    client = RecordingClient()
    await client.transfer_leadership(LEADER, successor)
    assert client.calls[-1] == expected


async def test_transfer_to_a_group_that_is_not_a_member_is_refused():
    with pytest.raises(ClusterError, match="sequencer-7 is not a member"):
        await RecordingClient().transfer_leadership(LEADER, "sequencer-7")
