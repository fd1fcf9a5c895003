"""Delivery of the spans of faults to the cluster, in the background."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.client import ClusterClient, ClusterError
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE
from flashblocks.actors.cluster.undo import Undo
from flashblocks.actors.component import real_time as time
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.tracing.fault_spans import RECORD_FAULT_METHOD, FaultRecord

FLUSH_S_MAX = 5.0
"""Longer than the restart of a cluster whose components were all killed."""
RECORD_S_MAX = 2.0
RETRY_S = 0.1


class FaultReporter:
    """Has each fault recorded by a conductor, so that a search of that service lists it beside blocks and failovers.

    An rpc-node records it if the conductors cannot, as op-conductor, or if none has responded by the time of `flush`.
    """

    def __init__(self, cluster: ClusterClient) -> None:
        self._cluster = cluster
        self._deliveries: set[asyncio.Task[None]] = set()
        self._is_flushing = False
        self._guards: dict[str, Undo] = {}  # by trace id

    def guard(self, fault: FaultRecord) -> None:
        """Have a fault that is in effect reported if this process is killed, which ends the fault too."""
        endpoints = self._cluster.endpoints_path.with_name(ENDPOINTS_FILE)  # a multi-host mirror ends with its process
        paths = [str(each.absolute()) for each in (endpoints, self._cluster.secret_path) if each]
        undo = self._guards[fault.trace_id] = Undo()
        with suppress(OSError):
            undo.arm(report_ended_now, msgspec.to_builtins(fault), *paths)

    def report(self, fault: FaultRecord) -> None:
        """Start delivering a fault's span. Never waits, and never raises."""
        if (undo := self._guards.pop(fault.trace_id, None)) is not None:
            undo.dismiss()
        delivery = asyncio.create_task(self._deliver(fault))
        self._deliveries.add(delivery)
        delivery.add_done_callback(self._deliveries.discard)

    async def flush(self) -> None:
        """Wait up to FLUSH_S_MAX until the reported faults are recorded, and drop the rest."""
        if not (deliveries := list(self._deliveries)):
            return
        self._is_flushing = True
        try:
            await asyncio.wait(deliveries, timeout=FLUSH_S_MAX)
        finally:
            self._is_flushing = False
            await _cancel(deliveries)

    async def _deliver(self, fault: FaultRecord) -> None:
        with suppress(ClusterError):  # the cluster has stopped
            while True:
                is_worth_retrying = False
                for component in ("conductor", "rpc-node"):
                    try:
                        if url := await self._find_recorder(component):
                            return await self._record(url, fault)
                    except RpcNoResponse:
                        is_worth_retrying = True
                        if not self._is_flushing:
                            break
                if not is_worth_retrying:
                    return
                await asyncio.sleep(RETRY_S)

    async def _find_recorder(self, component: str) -> str | None:
        """Return the URL of the first such component that accepts an empty call, or None if all reject it.

        The span itself is not sent to several, because a hung component would record it when it resumes.

        Raises:
            RpcNoResponse: If none accepts the call, and one has not responded.
        """

        async def probe(url: str) -> str:
            await self._cluster.client(url).call(RECORD_FAULT_METHOD)
            return url

        entries = (each for each in self._cluster.endpoints().components() if each.component == component)
        probes = [asyncio.create_task(probe(each.process.rpc or each.process.http)) for each in entries]
        silence = None
        try:
            for done in asyncio.as_completed(probes):
                try:
                    return await done
                except RpcRejected:
                    continue
                except RpcNoResponse as error:
                    silence = error
        finally:
            await _cancel(probes)
        if silence is not None:
            raise silence
        return None

    async def _record(self, url: str, fault: FaultRecord) -> None:
        with suppress(RpcRejected):
            await self._cluster.client(url).call(
                RECORD_FAULT_METHOD, msgspec.to_builtins(fault), timeout_s=RECORD_S_MAX
            )


def report_ended_now(fault: dict[str, Any], endpoints_path: str, secret_path: str = "") -> None:
    """Report the fault of an injector that was killed."""

    async def report() -> None:
        cluster = ClusterClient(Path(endpoints_path), Path(secret_path) if secret_path else None)
        reporter = FaultReporter(cluster)
        reporter.report(msgspec.convert(fault | {"end": time.time()}, FaultRecord))
        await reporter.flush()
        await cluster.close()

    asyncio.run(report())


async def _cancel(tasks: Sequence[asyncio.Task[object]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
