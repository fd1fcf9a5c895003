"""A deadline for waiting on a cluster, which moves while a client is syncing or migrating its chain."""

import asyncio
import math
from pathlib import Path

from flashblocks.actors.cluster.client import EXECUTION_CLIENTS, ClusterClient
from flashblocks.actors.cluster.preparation import read_preparations

SAMPLES_PER_TIMEOUT = 8


class CatchUpDeadline:
    """Expires after `timeout_s` without progress. Only a new best counts, so that a crash loop is none."""

    def __init__(self, cluster: ClusterClient, timeout_s: float) -> None:
        self._cluster = cluster
        self._timeout_s = timeout_s
        self._now = asyncio.get_running_loop().time
        self._progress_at_s = self._sampled_at_s = self._now()
        self._best: dict[tuple[str, str], int] | None = None

    async def has_expired(self) -> bool:
        """Return whether to stop waiting. Call it regularly."""
        if self._timeout_s > 0 and self._now() - self._sampled_at_s >= self._timeout_s / SAMPLES_PER_TIMEOUT:
            sample = await self._sample()
            self._sampled_at_s = self._now()
            if self._best is None:
                self._best = sample
            elif better := {key: each for key, each in sample.items() if each > self._best.get(key, -math.inf)}:
                self._best |= better
                self._progress_at_s = self._now()
        return self._now() - self._progress_at_s >= self._timeout_s

    async def _sample(self) -> dict[tuple[str, str], int]:
        """Return numbers that rise with progress, by component and kind of work."""
        endpoints = self._cluster.endpoints()
        preparations = read_preparations(Path(endpoints.data_dir))  # only this host's
        sample = {(name, each.task): each.sequence for name, each in preparations.items()}
        urls = [group.actors[actor].rpc for group in endpoints.groups for actor in EXECUTION_CLIENTS]
        for url, status in zip(urls, await asyncio.gather(*map(self._cluster.status, urls)), strict=True):
            if status is not None and status.highest_block is not None:
                sample[url, "blocks"] = (status.number or 0) - status.highest_block
                sample[url, "state percent"] = status.state_sync_percent or 0
                sample[url, "state bytes"] = status.state_sync_bytes or 0
        return sample
