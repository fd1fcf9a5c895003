"""Terminal tables and the live view: the leader, chain progress and each component's health."""

from collections import deque
from collections.abc import Sequence

from rich.console import RenderableType
from rich.text import Text

from flashblocks.actors.cluster.status import NO_STATUS, Status
from flashblocks.cli.status.component_states import describe_problems, state_word
from flashblocks.cli.status.lag import describe_lag, group_head
from flashblocks.cli.status.snapshot import BAD, DEGRADED, GOOD, Snapshot, describe_upgrades, health_grade, role
from flashblocks.cli.status.switches import describe_switches
from flashblocks.cli.stream import SeenEvent, SeenFlashblock, SeenGap

RATE_WINDOW_S = 10.0
STALE_AFTER_S = 2.5
SEEN_MAX = 4096
GROUP_COLUMNS = ("conductor", "op-node", "rollup-boost", "builder", "fallback-el")
LISTED_SERVERS = ("rpc-node", "websocket-proxy", "ingress", "conductor")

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


def live_view(
    snapshot: Snapshot | None, stream: StreamView, started_at: float, now: float, rows_max: int
) -> RenderableType:
    """Render the live view in at most *rows_max* rows. The most important lines come first."""
    lines = _headline(snapshot, stream, started_at, now)
    if snapshot is not None:
        remarks = (describe_upgrades(snapshot, now), *describe_switches(snapshot), *describe_lag(snapshot))
        lines += [Text(line, style="yellow") for line in remarks if line]
        lines += groups_table(snapshot)
        lines += [Text(line, style="yellow") for line in describe_problems(snapshot)]
    return Text("\n", no_wrap=True, overflow="ellipsis").join(lines[:rows_max])


def _headline(snapshot: Snapshot | None, stream: StreamView, started_at: float, now: float) -> list[Text]:
    leader = snapshot.leader if snapshot else None
    last = stream.last
    if last is None:
        progress = Text("no flashblock yet", style="bold")
    elif (age_s := now - last.at) < STALE_AFTER_S:
        progress = Text(f"block {last.number:,}, last flashblock {age_s * 1000:.0f} ms ago", style="bold")
    else:
        progress = Text(f"block {last.number:,}, silent for {age_s:.0f} s", style="bold red")
    up_s = int(now - started_at)
    totals = (
        f"up {up_s // 3600:d}:{up_s // 60 % 60:02d}:{up_s % 60:02d}, {stream.transactions:,} transactions "
        f"({stream.rate_tps(now):.0f}/s), {stream.gaps} gaps; Ctrl-C stops the cluster"
    )
    leads = f"{leader[0].name} leads (epoch {leader[1].epoch})" if leader else "no leader"
    return [Text(f"{leads}, ", style="bold") + progress, Text(totals, style="dim")]


def status_line(snapshot: Snapshot | None, stream: StreamView, now: float) -> str:
    """Return a one-line version of the live view, for output that is not a terminal."""
    leader = snapshot.leading_group if snapshot else None
    last = stream.last
    at = f"block {last.number} index {last.index} epoch {last.epoch}" if last else "no flashblock yet"
    restarts = sum(each.process.unplanned_restarts for each in snapshot.endpoints.components()) if snapshot else 0
    silent = sum(status is None for status in snapshot.statuses.values()) if snapshot else 0
    return (
        f"leader {leader.name if leader else '–'}  {at}  flashblocks {stream.flashblocks}  "
        f"transactions {stream.transactions} ({stream.rate_tps(now):.0f}/s)  gaps {stream.gaps}  "
        f"unresponsive components {silent}  restarts {restarts}"
    )


def groups_table(snapshot: Snapshot) -> list[Text]:
    """Return a header and a line per sequencer group, with its latest block, its role and its components' states."""
    rows = []
    for group in snapshot.endpoints.groups:
        states = [
            _state_cell(snapshot.status(group, component)) if component in group.actors else Text("none", style="dim")
            for component in GROUP_COLUMNS
        ]
        if conductor := snapshot.status(group, "conductor"):
            leads = role(conductor) == "leader"
            states[0] = Text(role(conductor), style=f"{'bold ' if leads else ''}{states[0].style}")
        rows.append([Text(group.name), _block_cell(group_head(snapshot, group)), *states])
    return _table(("group", "block", *GROUP_COLUMNS), rows)


def addresses_table(snapshot: Snapshot) -> list[Text]:
    """Return a header and a line per rpc-node, proxy, ingress and conductor, with its state and its URL."""
    rows = []
    for component in LISTED_SERVERS:
        for each in snapshot.endpoints.components():
            if each.component == component:
                status = snapshot.statuses[each.actor_name]
                url = each.process.ws if component == "websocket-proxy" else each.process.status_url
                number = (status or NO_STATUS).number
                rows.append([Text(each.short_name), _block_cell(number), _state_cell(status), Text(url)])
    return _table(("server", "block", "state", "URL"), rows)


def _table(header: Sequence[str], rows: Sequence[Sequence[Text]]) -> list[Text]:
    """Return aligned lines. Unlike those of a `rich` table, they can be counted and cut off."""
    lines = [[Text(name, style="dim") for name in header], *rows]
    widths = [max(len(cell) for cell in column) for column in zip(*lines, strict=True)]
    return [
        Text.assemble(*(cell + " " * (width + 2 - len(cell)) for cell, width in zip(line[:-1], widths, strict=False)))
        + line[-1]
        for line in lines
    ]


def _block_cell(number: int | None) -> Text:
    return Text("" if number is None or number < 0 else str(number))


def _state_cell(status: Status | None) -> Text:
    return Text(state_word(status), style=_STYLES[BAD if status is None else health_grade(status)])


def describe_versions(snapshot: Snapshot) -> list[str]:
    """Return one line per version. If there are several, name their components."""
    components: dict[str, list[str]] = {}
    entries = snapshot.endpoints.components()
    versions = {name: (status or NO_STATUS).version for name, status in snapshot.statuses.items()}
    for each in entries:
        if (version := versions[each.actor_name]) is not None:
            is_uniform = all(
                versions[other.actor_name] == version for other in entries if other.instance == each.instance
            )
            components.setdefault(str(version), []).append(each.instance if is_uniform else each.actor_name)
    if len(components) == 1:
        return [f"version {version}" for version in components]
    return [f"version {version}: {', '.join(dict.fromkeys(names))}" for version, names in components.items()]


def describe_incompatible_peers(snapshot: Snapshot) -> list[str]:
    """Return a line for each Raft peer that a conductor rejects because of its protocol version."""
    return [
        f"{group.name}: {message}"
        for group in snapshot.endpoints.groups
        for message in (snapshot.status(group, "conductor") or NO_STATUS).raft.incompatible.values()
    ]
