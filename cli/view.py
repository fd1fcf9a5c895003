"""Terminal tables and the live view: the leader, chain progress and each component's health."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from rich.console import Group, RenderableType
from rich.panel import Panel
from rich.table import Table
from rich.text import Text

from flashblocks.actors.component.version import version_of
from flashblocks.cli.lag import describe_lag
from flashblocks.cli.snapshot import BAD, DEGRADED, GOOD, describe_upgrades, health, health_grade, role
from flashblocks.cli.stream import SeenEvent, SeenFlashblock, SeenGap
from flashblocks.cli.switches import describe_switches

RATE_WINDOW_S = 10.0
STALE_AFTER_S = 2.5
SEEN_MAX = 4096
NARROW_BELOW_COLUMNS = 120

_STYLES = {GOOD: "green", DEGRADED: "yellow", BAD: "red"}


class StreamView:
    """Running totals of the flashblock stream, for the headline of the live view."""

    def __init__(self) -> None:
        self.last: SeenFlashblock | None = None
        self.flashblocks = 0
        self.transactions = 0
        self.gaps = 0
        self._recent: deque[tuple[float, int]] = deque(maxlen=SEEN_MAX)

    def add(self, event: SeenEvent) -> None:
        """Count one stream event. Deposits are not counted as transactions."""
        if isinstance(event, SeenGap):
            self.gaps += 1
        if not isinstance(event, SeenFlashblock):
            return
        self.last = event
        self.flashblocks += 1
        self.transactions += event.users
        self._recent.append((event.at, event.users))

    def rate_tps(self, now: float) -> float:
        """Return user transactions per second over the last `RATE_WINDOW_S`."""
        return sum(users for at, users in self._recent if now - at <= RATE_WINDOW_S) / RATE_WINDOW_S


def live_panel(
    snapshot: Mapping[str, Any] | None, stream: StreamView, started_at: float, now: float, width: int = 160
) -> RenderableType:
    """Render the live view for a terminal *width* columns wide.

    The most important information comes first, because a short terminal cuts off the bottom.
    """
    narrow = width < NARROW_BELOW_COLUMNS
    parts: list[RenderableType] = [_headline(snapshot, stream, now, narrow=narrow)]
    if snapshot is not None and (rules := describe_upgrades(snapshot, now)):
        parts.append(Text(rules, style="bold", justify="center"))
    if snapshot is not None:
        parts += [Text(line, style="yellow") for line in (*describe_switches(snapshot), *describe_lag(snapshot))]
        parts += ["", groups_table(snapshot, fixed_widths=True, narrow=narrow)]
        parts += ["", others_table(snapshot, fixed_widths=True, narrow=narrow)]
    up_s = int(now - started_at)
    page = (snapshot or {}).get("page")
    title = " · ".join(filter(None, ("flashblocks", page, "Ctrl-C stops the cluster")))
    footer = f"up {up_s // 3600:d}:{up_s // 60 % 60:02d}:{up_s % 60:02d}"
    return Panel(Group(*parts), title=title, subtitle=footer, border_style="blue")


def _headline(snapshot: Mapping[str, Any] | None, stream: StreamView, now: float, *, narrow: bool) -> Table:
    leader = snapshot["leader"] if snapshot else None
    last = stream.last
    age_s = now - last.at if last else None
    cells = [
        ("leader", leader["group"] if leader else "–"),
        ("epoch", str(last.epoch if last else leader["epoch"] if leader else "–")),
        ("block", f"{last.number:,}" if last else "–"),
        ("index", "single" if last and last.whole else str(last.index) if last else "–"),
        (
            "last flashblock",
            f"{age_s * 1000:.0f} ms ago" if age_s is not None and age_s < STALE_AFTER_S else _format_silence(age_s),
        ),
        ("flashblocks", f"{stream.flashblocks:,}"),
        ("transactions", f"{stream.transactions:,} ({stream.rate_tps(now):.0f}/s)"),
        ("gaps", str(stream.gaps)),
    ]
    shown = [cell for cell in cells if not narrow or cell[0] not in ("index", "flashblocks")]
    table = Table.grid(expand=True)
    for name, value in shown:
        table.add_column(name, justify="center", ratio=max(len(name), len(value)) if narrow else 1, no_wrap=True)
    table.add_row(*(Text(name, style="dim") for name, _ in shown))
    table.add_row(*(Text(value, style="bold" if "silent" not in value else "bold red") for _, value in shown))
    return table


def _format_silence(age_s: float | None) -> str:
    return "none yet" if age_s is None else f"silent for {age_s:.0f} s"


def status_line(snapshot: Mapping[str, Any] | None, stream: StreamView, now: float) -> str:
    """Return a one-line version of the live view, for output that is not a terminal."""
    leader = snapshot["leader"] if snapshot else None
    last = stream.last
    at = f"block {last.number} index {last.index} epoch {last.epoch}" if last else "no flashblock yet"
    restarts = sum(entry["restarts"] for entry in _entries(snapshot)) if snapshot else 0
    silent = sum(entry["status"] is None for entry in _entries(snapshot)) if snapshot else 0
    return (
        f"leader {leader['group'] if leader else '–'}  {at}  flashblocks {stream.flashblocks}  "
        f"transactions {stream.transactions} ({stream.rate_tps(now):.0f}/s)  gaps {stream.gaps}  "
        f"unresponsive components {silent}  restarts {restarts}"
    )


def groups_table(snapshot: Mapping[str, Any], *, fixed_widths: bool = False, narrow: bool = False) -> Table:
    """Render one row per sequencer group and one column per component, with role, health and height.

    Args:
        fixed_widths: Give each column a fixed share of the width, so that a live table stays readable.
        narrow: Omit roles, and the health of healthy components.
    """
    leader = snapshot["leader"]["group"] if snapshot["leader"] else None
    table = Table(expand=True, box=None, padding=(0, 1, 0, 0) if narrow else (0, 1), header_style="dim")
    longest = max((len(group["name"]) for group in snapshot["groups"]), default=0)
    for column in ("group", "conductor", "op-node", "rollup-boost", "builder", "fallback-el"):
        fixed = longest + 2 if narrow and column == "group" else None
        ratio = 1 if fixed_widths and fixed is None else None
        table.add_column(column, width=fixed, ratio=ratio, no_wrap=narrow or column == "group")
    for group in snapshot["groups"]:
        leading = group["name"] == leader
        name = Text(("▶ " if leading else "  ") + group["name"], style="bold green" if leading else "")
        actors = group["actors"]
        table.add_row(name, *(_cell(actors.get(column.header), short=narrow) for column in table.columns[1:]))
    return table


def others_table(snapshot: Mapping[str, Any], *, fixed_widths: bool = False, narrow: bool = False) -> Table:
    """Render one row per proxy, rpc-node and ingress. The arguments are those of `groups_table`."""
    table = Table(expand=True, box=None, padding=(0, 1), header_style="dim")
    for column in ("component", "state", "address"):
        table.add_column(column, ratio=1 if fixed_widths else None, no_wrap=narrow)
    for key, kind in (("proxies", "websocket-proxy"), ("rpc_nodes", "rpc-node"), ("ingress", "ingress")):
        for entry in snapshot[key]:
            name = f"  {entry['name']}" if narrow else f"  {entry['name']} ({kind})"
            table.add_row(name, _cell(entry, short=narrow), entry.get("ws") or entry["http"])
    return table


def describe_versions(snapshot: Mapping[str, Any]) -> list[str]:
    """Return one line per version, naming the components that run it. A group stands for all its components."""
    components: dict[str, list[str]] = {}
    for group in snapshot["groups"]:
        versions = {name: version_of(entry["status"]) for name, entry in group["actors"].items()}
        is_uniform = len(set(versions.values())) == 1
        for name, version in versions.items():
            if version is not None:
                components.setdefault(str(version), []).append(group["name"] + ("" if is_uniform else f"/{name}"))
    for entry in (*snapshot["proxies"], *snapshot["rpc_nodes"], *snapshot["ingress"]):
        if (version := version_of(entry["status"])) is not None:
            components.setdefault(str(version), []).append(entry["name"])
    return [f"version {version}: {', '.join(dict.fromkeys(names))}" for version, names in components.items()]


def describe_incompatible_peers(snapshot: Mapping[str, Any]) -> list[str]:
    """Return a line for each Raft peer that a conductor rejects because of its protocol version."""
    conductors = {group["name"]: group["actors"]["conductor"]["status"] or {} for group in snapshot["groups"]}
    return [
        f"{name}: {message}"
        for name, status in conductors.items()
        for message in status.get("raft", {}).get("incompatible", {}).values()
    ]


def _entries(snapshot: Mapping[str, Any]) -> list[Mapping[str, Any]]:
    of_groups = [entry for group in snapshot["groups"] for entry in group["actors"].values()]
    return [*of_groups, *snapshot["proxies"], *snapshot["rpc_nodes"], *snapshot["ingress"]]


def _cell(entry: Mapping[str, Any] | None, *, short: bool = False) -> Text:
    """Render one component's status as a table cell."""
    if entry is None:
        return Text("–", style="dim")
    status = entry.get("status")
    restarted = f" ↻{entry['restarts']}" if entry.get("restarts") else ""
    if status is None:
        return Text("no response" + restarted, style="bold red")
    is_healthy = health_grade(status) == GOOD
    words = [] if short else [role(status)]
    words += [_height(status)] if short and is_healthy and _height(status) else [health(status), _height(status)]
    return Text(" ".join(word for word in words if word) + restarted, style=_STYLES[health_grade(status)])


def _height(status: Mapping[str, Any]) -> str:
    if status.get("number") is None:
        return ""
    if status.get("state_sync_percent") is not None:
        return f"state {status['state_sync_percent']} %"
    if status.get("highest_block") is not None:
        return f"#{status['number']} of {status['highest_block']}"
    index = status.get("index")
    height = f"#{status['number']}" + (f".{index}" if index is not None and index >= 0 else "")
    missing = status.get("missing_history_blocks")
    return f"{height} ({missing} old blocks to fetch)" if missing else height
