"""Open-loop load generator: send transactions at a fixed rate and record when each is preconfirmed and sealed.

Latency is measured from the time a transaction was *due*, so a stall affects every transaction that was due during it.
Preconfirmations are read from the public stream, and sealed blocks from the RPC endpoint.

Other packages import from this module. A run has these parts, each in a module `load_*.py`:

1. `prepare_workload` deploys and funds what the mix needs.
2. `LoadSender` sends, while `LoadTracker` follows each transaction, and passes its events to a `LoadObserver`.
   `DiscardWatcher` follows the reverts, drops and account changes of a test.
3. `build_report` sums up.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.chaos.clients.load_discards import DiscardWatcher
from flashblocks.chaos.clients.load_observers import (
    CONCURRENT_RECEIPT_POLLS_MAX,
    DrillObserver,
    LoadObserver,
    VerdictObserver,
)
from flashblocks.chaos.clients.load_options import ERC20, SWAP, LoadError, LoadOptions, LoadTarget, StreamUnavailable
from flashblocks.chaos.clients.load_preparation import prepare_workload
from flashblocks.chaos.clients.load_report import LoadReport, build_report, quantiles
from flashblocks.chaos.clients.load_sender import CONCURRENT_SENDS_MAX, CONNECTIONS_MAX, LoadSender, Requests, Workload
from flashblocks.chaos.clients.load_tracker import LoadTracker
from flashblocks.chaos.clients.node import NodeClient, find_public_url
from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.history import HistoryEvent

__all__ = [
    "CONCURRENT_SENDS_MAX",
    "ERC20",
    "SWAP",
    "LoadError",
    "LoadGenerator",
    "LoadOptions",
    "LoadReport",
    "LoadTarget",
    "StreamUnavailable",
    "drill_load",
    "quantiles",
]

SEND_S_MAX = 5.0
READ_CONNECTIONS_MAX = CONCURRENT_RECEIPT_POLLS_MAX + 2  # with the readers of blocks and of gas
SETTLE_S_MAX = 15.0
SETTLE_POLL_S = 0.2


class _Progress(NamedTuple):
    """How far a load has settled. The stream advances in any case, so it counts only once all is sealed."""

    sealed_count: int
    streamed_up_to: int


class LoadGenerator:
    """One load run. `record`, if given, receives the events of its transactions, for a drill's verdict."""

    def __init__(
        self, target: LoadTarget, options: LoadOptions, record: Callable[[HistoryEvent], None] | None = None
    ) -> None:
        options.validate()
        self._target = target
        self._options = options
        self._record = record
        self._rpc = NodeClient(target.rpc_url, timeout_s=SEND_S_MAX, connections_max=CONNECTIONS_MAX + 1)
        self._reader = NodeClient(target.rpc_url, timeout_s=SEND_S_MAX, connections_max=READ_CONNECTIONS_MAX)
        self._requests = Requests()
        self._workload: Workload | None = None  # until `prepare`

    async def prepare(self) -> Workload:
        """Fetch the nonces, and deploy and fund what the mix needs. `run` does so unless this was called."""
        if self._target.is_own_node:
            self._reader.url = await find_public_url(self._target.rpc_url)
        self._workload = await prepare_workload(self._reader, self._rpc, self._target, self._options)
        return self._workload

    async def run(self) -> LoadReport:
        """Send for the configured duration, wait for outstanding transactions, and return the report."""
        rpc, options, streams = self._rpc, self._options, self._target.streams
        watchers = []
        try:
            workload = self._workload or await self.prepare()
            observer = self._create_observer(workload.first_head)
            tracker = LoadTracker(self._reader, streams, options, observer, workload.first_head, workload.first_epoch)
            sender = LoadSender(rpc, options, workload, tracker, self._requests)
            if streams:
                watchers.append(asyncio.create_task(tracker.watch_stream()))
                if observer.needs_stream:
                    await tracker.wait_for_subscription()
            watchers.append(asyncio.create_task(tracker.watch_blocks()))
            discards = DiscardWatcher(
                rpc, self._reader, tracker, workload.senders, partial(self._prepare_again, sender)
            )
            if not streams:
                watchers.append(asyncio.create_task(discards.poll_rewinds()))
            watchers.append(asyncio.create_task(discards.watch_rewinds()))
            watchers.append(asyncio.create_task(discards.watch_accounts()))
            watchers.append(asyncio.create_task(tracker.gas_meter.run()))
            if options.resends:
                watchers.append(asyncio.create_task(sender.resend_overdue()))
            duration_s = await sender.send_all()
            await self._settle(tracker)
            return await build_report(self._reader, sender, tracker, observer, tps=options.tps, duration_s=duration_s)
        finally:
            for task in watchers:
                task.cancel()
            self._requests.cancel()
            await asyncio.gather(*watchers, *self._requests.tasks, return_exceptions=True)
            await asyncio.gather(rpc.close(), self._reader.close())

    async def _prepare_again(self, sender: LoadSender, number: int) -> Sequence[Sender] | None:
        """Deploy and fund anew what a rewind to block `number` has discarded, if that costs the user nothing."""
        if number >= sender.workload.prepared_in or not self._target.has_free_ether:
            return None
        sender.workload = await self.prepare()
        while int(await self._reader.call("eth_blockNumber"), 16) < sender.workload.prepared_in:  # noqa: ASYNC110
            await asyncio.sleep(SETTLE_POLL_S)  # the nonces are read from a sealed block
        return sender.workload.senders

    def _create_observer(self, first_head: int) -> LoadObserver:
        if self._record is not None:
            return DrillObserver(self._record, self._reader, self._requests.spawn, first_head)
        if self._options.is_endless:
            return LoadObserver()
        return VerdictObserver(first_head, has_stream=bool(self._target.streams))

    async def _settle(self, tracker: LoadTracker) -> None:
        """Wait until all sent transactions are sealed and streamed, or until that has stalled for SETTLE_S_MAX."""
        last_progress = None
        deadline = math.inf
        while time.monotonic() < deadline:
            is_sealed = not self._requests.tasks and tracker.is_all_sealed()
            if is_sealed and not tracker.is_stream_behind():
                return
            progress = _Progress(tracker.sealed_count, tracker.streamed_up_to if is_sealed else 0)
            if progress != last_progress:
                last_progress = progress
                deadline = time.monotonic() + SETTLE_S_MAX
            await asyncio.sleep(SETTLE_POLL_S)


async def drill_load(endpoints: Endpoints, tps: float, record: Callable[[HistoryEvent], None]) -> None:
    """Send transfers at *tps* until cancelled, passing every event to *record*. At 0 tps nothing is sent."""
    if tps == 0:
        await asyncio.Event().wait()
    await LoadGenerator(LoadTarget.of(endpoints), LoadOptions(tps=tps), record).run()
