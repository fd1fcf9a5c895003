"""How far groups are behind the chain and the chain is behind the clock, for ``status``, ``up`` and the live view."""

import asyncio
import time
from collections.abc import Callable

from flashblocks.actors.cluster.endpoints import Endpoints, Group
from flashblocks.actors.cluster.status import NO_STATUS
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.cli.status.snapshot import Snapshot
from flashblocks.conductor.lag import BLOCK_TIME_S_MIN, is_in_sync

BEHIND_CLOCK_S_MIN = 30
"""A smaller gap, such as that of a quick restart, closes within seconds and is not reported."""
SAMPLE_S = 3.0
RESPONSE_S_MAX = 2.0
CATCH_UP_SPEED_MIN = 0.05
"""Seconds gained per second below which no estimate is given."""
HEAD_COMPONENTS = ("op-node", "builder", "fallback-el")
"""The components of a group whose `number` is their own head. The others show the block that they pass on."""
DURATION_UNITS_S = (("d", 86_400), ("h", 3_600), ("min", 60), ("s", 1))


def _heads(snapshot: Snapshot, group: Group) -> list[int]:
    statuses = (snapshot.status(group, component) for component in HEAD_COMPONENTS)
    return [status.number for status in statuses if status and status.number is not None]


def group_head(snapshot: Snapshot, group: Group) -> int | None:
    """Return the lowest head of a group's components, or None if none responds."""
    return min(_heads(snapshot, group), default=None)


def blocks_behind(snapshot: Snapshot, group: Group) -> int | None:
    """Return how far the `group_head` is behind the chain's head, or None if it is unknown."""
    leading = [leader] if (leader := snapshot.leading_group) else snapshot.endpoints.groups
    chain_head = max(
        (snapshot.status(each, "conductor") or NO_STATUS).sealed or max(_heads(snapshot, each), default=0)
        for each in leading
    )
    head = group_head(snapshot, group)
    return None if head is None else max(0, chain_head - head)


def behind_clock_s(snapshot: Snapshot) -> int | None:
    """Return how long the chain's next block is overdue, or None if no op-node reports its head's timestamp."""
    statuses = (snapshot.status(group, "op-node") for group in snapshot.endpoints.groups)
    timestamps = [each.timestamp - each.clock_offset_s for each in statuses if each and each.timestamp]
    if not timestamps:
        return None
    return max(0, int(snapshot.taken_at - max(timestamps) - max(1, snapshot.endpoints.block_time_s)))


def describe_lag(snapshot: Snapshot) -> list[str]:
    """Return a line if the chain is behind the clock, and one for each group that is behind the chain."""
    behind_s = behind_clock_s(snapshot) or 0
    lines = [f"the chain is {format_duration(behind_s)} behind the clock"] if behind_s >= BEHIND_CLOCK_S_MIN else []
    return lines + [
        f"{group.name} is at block {group_head(snapshot, group):,}, {behind:,} behind the chain's head"
        for group in snapshot.endpoints.groups
        if not is_in_sync((behind := blocks_behind(snapshot, group) or 0) * BLOCK_TIME_S_MIN)
    ]


async def describe_resumed_chain(endpoints: Endpoints, *, can_skip: bool) -> list[str]:
    """Run `describe_catch_up` on the op-nodes in ``endpoints.json``."""
    op_nodes = [RpcClient(each.actors["op-node"].rpc, timeout_s=RESPONSE_S_MAX) for each in endpoints.groups]
    try:
        return await describe_catch_up(op_nodes, endpoints.block_time_s, can_skip=can_skip)
    finally:
        await asyncio.gather(*(client.close() for client in op_nodes))


async def describe_catch_up(
    op_nodes: list[RpcClient], block_time_s: float, *, can_skip: bool, clock: Callable[[], float] = time.time
) -> list[str]:
    """Return lines on how far the chain is behind the clock and, measured for `SAMPLE_S`, when it will catch up."""

    async def sample() -> tuple[float, float]:
        timestamps = [each for each in await asyncio.gather(*map(_head_timestamp, op_nodes)) if each]
        now = clock()
        return now, now - max(timestamps, default=now)

    started_at, before_s = await sample()
    if before_s < BEHIND_CLOCK_S_MIN + block_time_s:
        return []
    await asyncio.sleep(SAMPLE_S)
    ended_at, behind_s = await sample()
    if behind_s < BEHIND_CLOCK_S_MIN + block_time_s:
        return []
    speed = (before_s - behind_s) / (ended_at - started_at)
    outlook = (
        f"building the missed blocks will take about {format_duration(behind_s / speed)}"
        if speed >= CATCH_UP_SPEED_MIN
        else "it is not catching up at present"
    )
    return [
        f"the chain is {format_duration(behind_s)} behind the clock; {outlook}. Until then, blocks have old timestamps",
        "to continue at the current time instead, stop the cluster and start it with --skip-gap"
        if can_skip
        else "the gap cannot be skipped, because external components require every block",
    ]


async def _head_timestamp(op_node: RpcClient) -> int | None:
    try:
        return int((await op_node.call("optimism_syncStatus"))["unsafe_l2"]["timestamp"])
    except RpcRejected, RpcNoResponse, TypeError, KeyError, ValueError:
        return None


def format_duration(seconds: float) -> str:
    """Format a duration in its two largest units, such as `8 h 5 min`."""
    left = round(seconds)
    parts: list[tuple[int, str]] = []
    for unit, unit_s in DURATION_UNITS_S:
        count, left = divmod(left, unit_s)
        if count or parts:
            parts.append((count, unit))
    return " ".join(f"{count} {unit}" for count, unit in parts[:2] if count) or "0 s"
