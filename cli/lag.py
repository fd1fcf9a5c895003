"""How far groups are behind the chain and the chain is behind the clock, for ``status``, ``up`` and the live view."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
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


def _status(group: Mapping[str, Any], component: str) -> Mapping[str, Any]:
    return (group["actors"].get(component) or {}).get("status") or {}


def _heads(group: Mapping[str, Any]) -> list[int]:
    return [number for each in HEAD_COMPONENTS if (number := _status(group, each).get("number")) is not None]


def with_lag(groups: list[dict[str, Any]], leader: str | None) -> list[dict[str, Any]]:
    """Add each group's `head`, the lowest of its components, and `blocks_behind`. Both are None if none responds."""
    leading = [group for group in groups if group["name"] == leader] or groups
    sealed = [_status(group, "conductor").get("sealed") or max(_heads(group), default=0) for group in leading]
    chain_head = max(sealed, default=0)
    result = []
    for group in groups:
        head = min(_heads(group), default=None)
        result.append({**group, "head": head, "blocks_behind": None if head is None else max(0, chain_head - head)})
    return result


def behind_clock_s(groups: list[dict[str, Any]], block_time_s: float, now: float) -> int | None:
    """Return how long the chain's next block is overdue, or None if no op-node reports its head's timestamp."""
    statuses = [_status(group, "op-node") for group in groups]
    timestamps = [each["timestamp"] - each.get("clock_offset_s", 0) for each in statuses if each.get("timestamp")]
    return max(0, int(now - max(timestamps) - max(1, block_time_s))) if timestamps else None


def describe_lag(snapshot: Mapping[str, Any]) -> list[str]:
    """Return a line if the chain is behind the clock, and one per group that is behind the chain at any block time."""
    behind_s = snapshot.get("behind_clock_s") or 0
    lines = [f"the chain is {format_duration(behind_s)} behind the clock"] if behind_s >= BEHIND_CLOCK_S_MIN else []
    return lines + [
        f"{group['name']} is at block {group['head']:,}, {group['blocks_behind']:,} behind the chain's head"
        for group in snapshot["groups"]
        if not is_in_sync((group.get("blocks_behind") or 0) * BLOCK_TIME_S_MIN)
    ]


async def describe_resumed_chain(endpoints: Mapping[str, Any], *, can_skip: bool) -> list[str]:
    """Run `describe_catch_up` on the op-nodes in ``endpoints.json``."""
    op_nodes = [RpcClient(each["actors"]["op-node"]["rpc"], timeout_s=RESPONSE_S_MAX) for each in endpoints["groups"]]
    try:
        return await describe_catch_up(op_nodes, endpoints["block_time_s"], can_skip=can_skip)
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
    except (RpcRejected, RpcNoResponse, TypeError, KeyError, ValueError):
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
