"""Which workers `down --stop-ray` reports as stopped, and which as not reached."""

import pytest

from flashblocks.actors.cluster.placement import HEAD_RESOURCE
from flashblocks.actors.hosts.stop_workers import STOPPED_ON_REQUEST, summarize

ALIVE, STOPPED, LOST = 0, STOPPED_ON_REQUEST, 2
HEAD, WORKER, OTHER = "10.0.0.1", "10.0.0.2", "10.0.0.3"


def nodes(*states: int) -> list[dict]:
    """Return Ray's nodes: a head that has restarted, and one entry in each of *states* for the worker."""
    entries = [(HEAD, LOST), (HEAD, ALIVE), *((WORKER, state) for state in states)]
    return [
        {
            "NodeID": number,
            "NodeManagerAddress": address,
            "Alive": state == ALIVE,
            "DeathReason": state,
            "Resources": {HEAD_RESOURCE: 1} if (address, state) == (HEAD, ALIVE) else {},
        }
        for number, (address, state) in enumerate(entries)
    ]


@pytest.mark.parametrize(
    ("before", "after", "has_confirmed", "listed", "stopped", "unreached"),
    [
        pytest.param([LOST, ALIVE], [LOST, STOPPED], False, [], [WORKER], [], id="stopped before it responded"),
        pytest.param([ALIVE], [LOST], True, [], [WORKER], [], id="killed by its watchdog"),
        pytest.param([ALIVE], [LOST], False, [], [], [WORKER], id="lost meanwhile"),
        pytest.param([ALIVE], [ALIVE], False, [], [], [WORKER], id="silent"),
        pytest.param([ALIVE], [STOPPED, ALIVE], True, [], [], [WORKER], id="started again"),
        pytest.param([STOPPED, LOST], [STOPPED, LOST], False, [], [], [WORKER], id="lost earlier"),
        pytest.param([STOPPED], [STOPPED], False, [], [], [], id="stopped earlier"),
        pytest.param([LOST], [LOST], False, [OTHER], [], [OTHER], id="replaced by one that has not joined"),
    ],
)
def test_worker_counts_as_stopped_only_if_that_is_known(before, after, has_confirmed, listed, stopped, unreached):
    found = summarize(nodes(*before), nodes(*after), [WORKER] * has_confirmed, listed)
    assert found == {"stopped": stopped, "unreached": unreached}
