"""Rendering of component statuses and stream events as tables and lines."""

import io
from typing import Any

import pytest
from rich.console import Console

from flashblocks.cli.status.component_states import describe_problems
from flashblocks.cli.status.view import StreamView, addresses_table, groups_table, live_view, status_line
from flashblocks.cli.stream import SeenFlashblock, SeenGap
from flashblocks.cli.watch import format_event
from tests.support.endpoints import make_snapshot


def seen_flashblock(number: int, index: int, *, at: float, transactions: int = 0, epoch: int = 3) -> SeenFlashblock:
    return SeenFlashblock(
        at=at,
        epoch=epoch,
        number=number,
        index=index,
        transactions=transactions,
        gas_used=21_000 * transactions,
        size_bytes=500,
        block_hash="0x" + "ab" * 32,
        payload_id="0x" + "01" * 8,
        users=transactions if index else 0,
    )


def entry(status: dict[str, Any] | None, restarts: int = 0, **counts: int) -> dict[str, Any]:
    counts = {"restarts": restarts, "planned_restarts": 0, **counts}
    return {"status": status, **counts, **dict.fromkeys(("http", "rpc", "debug"), "http://h:1")}


def snapshot() -> dict[str, Any]:
    leading = {"component": "conductor", "role": "leader", "active": True, "epoch": 3, "health": "healthy", "number": 9}
    leading["forks"] = "karst 0, lagoon 142"
    following = {**leading, "role": "follower", "active": False, "health": "chain_stalled"}
    groups = [
        {"name": "sequencer-0", "actors": {"conductor": entry(following), "op-node": entry(None, restarts=2)}},
        {"name": "sequencer-1", "actors": {"conductor": entry(leading), "op-node": entry({"number": 9, "index": 4})}},
    ]
    return {
        "groups": groups,
        "proxies": [{**entry({"ready": True}), "name": "proxy-0", "ws": "ws://h:1/ws"}],
        "rpc_nodes": [{**entry({"health": "ready", "number": 9}), "name": "rpc-0", "ws": "ws://h:1"}],
        "ingress": [],
    }


def rendered(*renderables: Any) -> str:
    console = Console(width=80, record=True, file=io.StringIO())
    for each in renderables:
        console.print(each)
    return console.export_text()


def test_leader_is_the_one_with_highest_epoch() -> None:
    def group(name: str, epoch: int, role: str = "leader") -> dict[str, Any]:
        status = {"role": role, "epoch": epoch, "active": True}
        return {"name": name, "actors": {"conductor": entry(status)}}

    groups = [
        group("a", 4),
        group("b", 5),
        group("c", 6, "follower"),
        {"name": "d", "actors": {"conductor": entry(None)}},
    ]
    assert make_snapshot({"groups": groups}).leading_group.name == "b"
    assert make_snapshot({"groups": groups[2:]}).leader is None


def test_tables_show_roles_states_and_urls_in_plain_words() -> None:
    cluster = snapshot()
    rows = [
        row.plain.split() for row in (*groups_table(make_snapshot(cluster)), *addresses_table(make_snapshot(cluster)))
    ]
    assert ["sequencer-0", "follower", "down", "none", "none", "none"] in rows
    assert ["sequencer-1", "9", "leader", "ok", "none", "none", "none"] in rows
    assert ["rpc-0", "9", "ok", "http://h:1"] in rows
    assert ["proxy-0", "ok", "ws://h:1/ws"] in rows
    assert describe_problems(make_snapshot(cluster)) == [
        "sequencer-0/conductor: the chain stands still",
        "sequencer-0/op-node: no response",
        "sequencer-0/op-node: restarted 2 times after a crash or kill",
    ]


def test_only_unplanned_restarts_are_reported() -> None:
    cluster = snapshot()
    cluster["groups"][0]["actors"] = {name: entry({}, 2, planned_restarts=1) for name in ("conductor", "op-node")}
    cluster["groups"][1]["actors"] = {
        "conductor": entry({}, 1, planned_restarts=1),
        "builder": entry({}, 1, out_of_memory_kills=1),
    }
    assert describe_problems(make_snapshot(cluster)) == [
        "sequencer-0: restarted once after a crash or kill",
        "sequencer-1/builder: restarted once after the kernel killed it for lack of memory",
    ]
    assert status_line(make_snapshot(cluster), StreamView(), 0).endswith("restarts 3")


def test_the_live_view_counts_user_transactions_and_gaps() -> None:
    stream = StreamView()
    stream.add(seen_flashblock(9, 0, at=100.0, transactions=1))  # deposits are not user transactions
    stream.add(seen_flashblock(9, 1, at=100.2, transactions=20))
    stream.add(SeenGap(at=100.3, number=9, index_from=2, index_to=3))
    assert stream.rate_tps(100.3) == 2.0
    assert stream.rate_tps(200.0) == 0.0
    shown = rendered(live_view(make_snapshot(snapshot()), stream, started_at=0.0, now=100.3, rows_max=24))
    for text in ("sequencer-1", "20 transactions (2/s)", "100 ms ago", "up 0:01:40", "lagoon begins in 42 s"):
        assert text in shown
    assert status_line(make_snapshot(snapshot()), stream, 100.3) == (
        "leader sequencer-1  block 9 index 1 epoch 3  flashblocks 2  transactions 20 (2/s)  gaps 1  "
        "unresponsive components 1  restarts 2"
    )


def test_view_shows_placeholders_before_first_flashblock() -> None:
    shown = rendered(live_view(None, StreamView(), started_at=0.0, now=1.0, rows_max=24))
    assert "no leader, no flashblock yet" in shown
    assert "no flashblock yet" in status_line(None, StreamView(), 1.0)


def test_view_shows_stalled_stream() -> None:
    stream = StreamView()
    stream.add(seen_flashblock(9, 1, at=100.0))
    assert "silent for 30 s" in rendered(live_view(None, stream, started_at=0.0, now=130.0, rows_max=24))


@pytest.mark.parametrize(
    ("event", "last_at", "text"),
    [
        (seen_flashblock(12, 3, at=5.25, transactions=2), 5.0, "block      12  index  3  epoch   3     2 tx"),
        (seen_flashblock(12, 3, at=5.25), 5.0, "+250 ms"),
        (SeenGap(5.0, 12, 4, 6), None, "GAP: 4…6 cannot be provided"),
    ],
)
def test_formats_one_line_per_event(event: SeenFlashblock | SeenGap, last_at: float | None, text: str) -> None:
    assert text in format_event(event, last_at)


def test_widest_states_fit_80_columns_and_the_view_keeps_to_its_rows() -> None:
    stream = StreamView()
    cluster = snapshot()
    stream.add(seen_flashblock(123_456_789, 9, at=99.9, transactions=5))
    syncing = entry({"health": "ok", "syncing": True, "number": 123_456_789, "highest_block": 123_456_999})
    actors = {
        "conductor": entry({"role": "follower", "raft": {"voter": False}}),
        "op-node": entry({"healthy": False}),
        "rollup-boost": entry({"health": 206, "health_detail": "the builder is down"}),
        "builder": syncing,
        "fallback-el": syncing,
    }
    cluster["groups"] = [{"name": f"sequencer-{place}", "actors": actors} for place in range(9)]
    cluster["groups"][1]["actors"] = {**actors, "conductor": entry({"role": "leader", "epoch": 3})}
    assert max(len(row) for row in groups_table(make_snapshot(cluster))) <= 80
    lines = rendered(live_view(make_snapshot(cluster), stream, 0, 100, rows_max=8)).splitlines()
    assert len(lines) == 8
    assert lines[0] == "sequencer-1 leads (epoch 3), block 123,456,789, last flashblock 100 ms ago"
    assert lines[1].endswith("Ctrl-C stops the cluster")
    assert lines[3].split() == ["sequencer-0", "123456789", "non-voter", "failing", "degraded", "syncing", "syncing"]


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"highest_block": 900, "syncing": True, "state_sync_percent": 42}, "downloading the state, at 42 %"),
        ({"highest_block": 900, "syncing": True}, "syncing, at block 7 of 900"),
        ({"state_sync_percent": None, "missing_history_blocks": 5}, "fetching 5 old blocks"),
    ],
)
def test_status_shows_the_progress_of_a_sync(fields: dict[str, Any], text: str) -> None:
    cluster = snapshot()
    cluster["groups"][0]["actors"]["builder"] = entry({"health": "ok", "number": 7, **fields})
    assert f"sequencer-0/builder: {text}" in describe_problems(make_snapshot(cluster))
