from itertools import islice

import pytest

from flashblocks.actors.hosts import ray_cluster


def test_each_event_is_yielded_once_while_the_controller_drops_old_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    polls = [(1, 2), (1, 3), (1, 5), (1, 5), (1, 10), (2, 1)]  # (pid, events so far); the last three are kept
    statuses = (
        {"order_version": 1, "pid": pid, "event_count": count, "events": list(range(count))[-3:]}
        for pid, count in polls
    )
    monkeypatch.setattr(
        ray_cluster, "call_all", lambda actors, *_, **__: {name: {"status": next(statuses)} for name in actors}
    )
    monkeypatch.setattr(ray_cluster, "STATUS_POLL_S", 0)
    yielded = [events for _, events in islice(ray_cluster.poll_controller(None, 1, 600), len(polls))]
    assert yielded == [[0, 1], [2], [3, 4], [], [7, 8, 9], [0]]
