from typing import Any

import pytest

from flashblocks.actors.cluster.status import Status
from flashblocks.cli.status.lag import behind_clock_s, blocks_behind, describe_catch_up, describe_lag, format_duration
from flashblocks.cli.status.snapshot import DEGRADED, health, health_grade
from tests.support.endpoints import make_snapshot
from tests.support.virtual_clock import World, on_virtual_clock

NIGHT_S = 8 * 3600


def group(name: str, op_node: int | None, fallback_el: int | None) -> dict[str, Any]:
    statuses = {
        "conductor": {"number": 2364, "sealed": 2363},
        "op-node": op_node and {"number": op_node, "timestamp": 2 * op_node},
        "fallback-el": fallback_el and {"number": fallback_el},
    }
    return {"name": name, "actors": {component: {"status": status} for component, status in statuses.items()}}


def test_lag_comes_from_the_clients_heads_and_not_from_the_conductors() -> None:
    groups = [group("a", 2363, 2363), group("b", 2358, 2358), group("c", 2363, 142), group("d", None, None)]
    snapshot = make_snapshot({"groups": groups}, taken_at=2 * 2363 + 1.9)
    assert [blocks_behind(snapshot, each) for each in snapshot.endpoints.groups] == [0, 5, 2221, None]
    assert behind_clock_s(snapshot) == 0
    snapshot = make_snapshot({"groups": groups}, taken_at=2 * 2364 + NIGHT_S)
    assert describe_lag(snapshot) == [
        "the chain is 8 h behind the clock",
        "c is at block 142, 2,221 behind the chain's head",
    ]


def test_syncing_client_is_degraded_unless_it_has_a_worse_problem() -> None:
    assert health_grade(Status(health="ok", syncing=True)) == DEGRADED
    assert health(Status(health="disk full", syncing=True)) == "disk full"


@pytest.mark.parametrize(("seconds", "text"), [(0, "0 s"), (61, "1 min 1 s"), (3601, "1 h"), (630_000, "7 d 7 h")])
def test_format_duration(seconds: int, text: str) -> None:
    assert format_duration(seconds) == text


@on_virtual_clock
async def test_catch_up_time_follows_from_the_measured_speed(world: World) -> None:
    async def describe(behind_s: int, speed: int, *, can_skip: bool = True) -> list[str]:
        started_at = world.time()

        async def sync_status() -> dict[str, Any]:
            return {"unsafe_l2": {"timestamp": started_at - behind_s + speed * round(world.time() - started_at)}}

        server = await world.start(world.platform.rpc_server("127.0.0.1", 0, {"optimism_syncStatus": sync_status}))
        return await describe_catch_up([world.platform.rpc_client(server.url)], 2, can_skip=can_skip, clock=world.time)

    assert await describe(5, 1) == []
    state, offer = await describe(NIGHT_S + 80, 25)
    assert "is 8 h behind the clock" in state and "will take about 20 min" in state
    assert "--skip-gap" in offer
    state, offer = await describe(NIGHT_S, 1, can_skip=False)
    assert "not catching up" in state and "cannot be skipped" in offer
