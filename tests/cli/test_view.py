"""Rendering of component statuses and stream events as tables and lines."""

import io
from typing import Any

import pytest
from rich.console import Console

from flashblocks.cli.snapshot import leader_of
from flashblocks.cli.stream import SeenFlashblock, SeenGap
from flashblocks.cli.view import StreamView, groups_table, live_panel, others_table, status_line
from flashblocks.cli.watch import format_event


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


def entry(status: dict[str, Any] | None, restarts: int = 0) -> dict[str, Any]:
    return {"status": status, "restarts": restarts, "pid": 1, "http": "http://h:1", "name": "n"}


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
        "leader": leader_of(groups),
        "proxies": [{**entry({"ready": True}), "name": "proxy-0", "ws": "ws://h:1/ws"}],
        "rpc_nodes": [],
        "ingress": [],
    }


def rendered(*renderables: Any) -> str:
    console = Console(width=160, record=True, file=io.StringIO())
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
    assert leader_of(groups) == {"group": "b", "epoch": 5, "active": True}
    assert leader_of(groups[2:]) is None


def test_tables_show_leader_health_height_restarts_and_silence() -> None:
    shown = rendered(groups_table(snapshot()), others_table(snapshot()))
    rows = {row.split()[0]: row for row in shown.splitlines() if "sequencer" in row or "▶" in row}
    assert "no response ↻2" in rows["sequencer-0"]
    assert "follower chain_stalled #9" in rows["sequencer-0"]
    assert "▶ sequencer-1" in shown
    assert "leader healthy #9" in rows["▶"]
    assert "#9.4" in rows["▶"]
    assert "proxy-0 (websocket-proxy)" in shown
    assert "ws://h:1/ws" in shown


def test_the_live_view_counts_user_transactions_and_gaps() -> None:
    stream = StreamView()
    stream.add(seen_flashblock(9, 0, at=100.0, transactions=1))  # deposits are not user transactions
    stream.add(seen_flashblock(9, 1, at=100.2, transactions=20))
    stream.add(SeenGap(at=100.3, number=9, index_from=2, index_to=3))
    assert stream.rate_tps(100.3) == 2.0
    assert stream.rate_tps(200.0) == 0.0
    shown = rendered(live_panel(snapshot(), stream, started_at=0.0, now=100.3))
    for text in ("sequencer-1", "20 (2/s)", "100 ms ago", "up 0:01:40", "karst began 100 s ago, lagoon begins in 42 s"):
        assert text in shown
    assert status_line(snapshot(), stream, 100.3) == (
        "leader sequencer-1  block 9 index 1 epoch 3  flashblocks 2  transactions 20 (2/s)  gaps 1  "
        "unresponsive components 1  restarts 2"
    )


def test_view_shows_placeholders_before_first_flashblock() -> None:
    shown = rendered(live_panel(None, StreamView(), started_at=0.0, now=1.0))
    assert "none yet" in shown
    assert "no flashblock yet" in status_line(None, StreamView(), 1.0)


def test_view_shows_stalled_stream() -> None:
    stream = StreamView()
    stream.add(seen_flashblock(9, 1, at=100.0))
    assert "silent for 30 s" in rendered(live_panel(None, stream, started_at=0.0, now=130.0))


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


def test_small_terminal_shows_leader_page_url_and_exit_hint() -> None:
    stream = StreamView()
    cluster = snapshot()
    stream.add(seen_flashblock(1_234_567, 9, at=99.9, transactions=5))
    healthy = {"number": 1_234_567, "index": 9, "health": "ok"}
    components = ("conductor", "op-node", "rollup-boost", "builder", "fallback-el")
    cluster["groups"] = [
        {"name": f"sequencer-{place}", "actors": {name: entry(healthy, restarts=2) for name in components}}
        for place in range(5)
    ]
    cluster |= {"leader": {"group": "sequencer-4", "epoch": 12, "active": True}, "page": "http://127.0.0.1:8090"}
    cluster["proxies"] = [
        {**entry(healthy), "name": f"proxy-{place}", "ws": "ws://127.0.0.1:8550/ws"} for place in range(2)
    ]
    console = Console(width=80, record=True, file=io.StringIO())
    console.print(live_panel(cluster, stream, 0, 100, width=80))
    lines = console.export_text().splitlines()
    assert len(lines) <= 24
    assert "http://127.0.0.1:8090 · Ctrl-C stops the cluster" in lines[0]
    assert "sequencer-4" in lines[2] and "1,234,567" in lines[2]
    assert sum("#1234567.9" in line for line in lines) == 7


@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({"highest_block": 900, "syncing": True, "state_sync_percent": 42}, "syncing state 42 %"),
        ({"state_sync_percent": None, "missing_history_blocks": 5}, "#7 (5 old blocks to fetch)"),
    ],
)
def test_status_shows_the_progress_of_a_state_sync(fields: dict[str, Any], text: str) -> None:
    cluster = snapshot()
    cluster["groups"][0]["actors"]["builder"] = entry({"health": "ok", "number": 7, **fields})
    assert any(text in str(cell) for column in groups_table(cluster).columns for cell in column.cells)
