"""The cluster that a drill runs on: a cluster client that also waits for recovery and reads the chain."""

from __future__ import annotations

import asyncio
import time

from flashblocks.actors.cluster.client import POLL_S, ClusterError, Group, find_secret, select_leader
from flashblocks.actors.cluster.client import ClusterClient as _Client
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.history import SealedBlock, parse_sealed_block

__all__ = ["ClusterClient", "DrillError", "DrillTarget", "find_secret", "select_leader"]

CONCURRENT_BLOCK_READS = 8

DrillError = ClusterError
"""A drill could not be run or completed, because of the cluster or of the drill's own options."""


class DrillTarget(_Client):
    """Client of the cluster that a drill injects faults into."""

    async def wait_for_actor(self, group: str, actor: str, old_pid: int, timeout_s: float) -> int:
        """Wait until an actor runs under a pid other than `old_pid` and its group is in sync. Return the new pid."""
        deadline = time.monotonic() + timeout_s
        while time.monotonic() < deadline:
            found = next(one for one in self.groups() if one["name"] == group)
            pid = int(found["actors"][actor]["pid"] or 0)
            if pid not in (0, old_pid) and await self._is_in_sync(found):
                return pid
            await asyncio.sleep(2 * POLL_S)
        raise DrillError(f"{group}/{actor} (pid {old_pid}) is not running and in sync after {timeout_s:.0f} s")

    async def wait_for_groups(self, timeout_s: float) -> None:
        """Wait until every group is running and in sync. Raises DrillError after `timeout_s`."""
        deadline = time.monotonic() + timeout_s
        while behind := [group["name"] for group in self.groups() if not await self._is_in_sync(group)]:
            if time.monotonic() > deadline:
                raise DrillError(f"{', '.join(behind)}: not in sync after {timeout_s:.0f} s; see `flashblocks status`")
            await asyncio.sleep(POLL_S)

    async def _is_in_sync(self, group: Group) -> bool:
        """Return whether a group's conductor responds and its execution clients are within one block of the highest
        head.
        """
        heads = []
        for one in self.groups():
            for actor in ("fallback-el", "builder"):
                number = await self.head(one["actors"][actor]["rpc"])
                heads.append((one["name"], number))
        best = max((number for _, number in heads if number is not None), default=0)
        own = [number for name, number in heads if name == group["name"]]
        conductor = await self.status(group["actors"]["conductor"]["rpc"], "conductor")
        return all(number is not None and number + 1 >= best for number in own) and conductor is not None

    async def read_blocks(self, source: str, url: str, first: int, last: int) -> list[SealedBlock]:
        """Read blocks `first` to `last`, inclusive, from one node. Raises DrillError if a block is unavailable."""
        blocks: list[SealedBlock] = []
        for start in range(first, last + 1, CONCURRENT_BLOCK_READS):
            numbers = range(start, min(start + CONCURRENT_BLOCK_READS, last + 1))
            try:
                responses = await asyncio.gather(
                    *(self.client(url).call("eth_getBlockByNumber", hex(n), False, timeout_s=10.0) for n in numbers)
                )
            except (RpcRejected, RpcNoResponse) as error:
                raise DrillError(f"failed to read blocks from {source}, starting at {start}: {error}") from None
            for number, response in zip(numbers, responses, strict=True):
                if response is None:
                    raise DrillError(f"{source} at {url} does not have block {number}")
                blocks.append(parse_sealed_block(source, response))
        return blocks


ClusterClient = DrillTarget
