"""Checks that upstream's programs in this group have the APIs and settings that the conductor needs."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from typing import Any, Final

from flashblocks.actors.conductor.op_node_client import OpNodeClient
from flashblocks.actors.conductor.rollup_boost_client import RollupBoostClient
from flashblocks.actors.conductor.settings import Settings
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.tracing.logs import Logger
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND

FIRST_CHECK_S: Final = 1.0
"""The delay after a connection, in which the first status query finds out whether the op-node is upstream's."""
CHECK_INTERVAL_S: Final = 30.0
SLOW_HEALTHCHECK_S: Final = 1.0
MISSING: Final = object()


class NeighbourCheck:
    """Logs each problem when it appears. A problem never stops the conductor, because most are not fatal.

    Attributes:
        problems: One sentence for each current problem, with the flag that fixes it.
    """

    def __init__(
        self,
        read_settings: Callable[[], Settings],
        op_node: OpNodeClient,
        rollup_boost: RollupBoostClient,
        execution: RpcClient,
        log: Logger,
    ) -> None:
        self.problems: list[str] = []
        self._read_settings = read_settings
        self._op_node = op_node
        self._rollup_boost = rollup_boost
        self._execution = execution
        self._log = log
        self._connected = asyncio.Event()

    def on_connection(self) -> None:
        """Check again soon, because a neighbour may have restarted with other flags."""
        self._connected.set()

    async def run(self) -> None:
        """Check after each connection and periodically, until cancelled."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_INTERVAL_S):
                    await self._connected.wait()
            await asyncio.sleep(FIRST_CHECK_S)
            self._connected.clear()
            problems = [each async for each in self._find_problems()]
            for problem in problems:
                if problem not in self.problems:
                    self._log.warning("unsuitable configuration", problem=problem)
            self.problems = problems

    async def _find_problems(self) -> AsyncIterator[str]:
        if not (self._op_node.is_upstream or self._rollup_boost.is_upstream):
            return
        settings = self._read_settings()
        if self._op_node.is_upstream:
            async for problem in self._check_op_node(settings):
                yield problem
        if await _ask(self._execution, "debug_getRawBlock", "0x0") is MISSING:
            yield (
                "the execution client lacks the debug API, so the conductor cannot adopt its blocks or rewind far; "
                "add debug to its --http.api"
            )
        if self._rollup_boost.is_upstream and not await self._rollup_boost.execution_mode():
            yield (
                "rollup-boost's execution mode cannot be read, so dry_run is noticed late; set the conductor's "
                "--rollup-boost-debug-url to rollup-boost's --debug-host and --debug-server-port"
            )
        for problem in _check_own_settings(settings):
            yield problem

    async def _check_op_node(self, settings: Settings) -> AsyncIterator[str]:
        client = self._op_node.client
        if await _ask(client, "admin_sequencerActive") is MISSING:
            yield "op-node lacks the admin API, so it cannot sequence; start it with --rpc.enable-admin"
        elif await _ask(client, "admin_conductorEnabled") is False:
            yield (
                "op-node does not commit its blocks to a conductor; start it with --sequencer.enabled, "
                "--conductor.enabled and --conductor.rpc"
            )
        rollup = await _ask(client, "optimism_rollupConfig")
        block_time_s = rollup.get("block_time") if isinstance(rollup, dict) else None
        if block_time_s not in (None, settings.block_time_s):
            yield (
                f"op-node builds a block every {block_time_s} s, but the conductor expects {settings.block_time_s} s; "
                f"start the conductor with --block-time-s {block_time_s}"
            )


def _check_own_settings(settings: Settings) -> Iterator[str]:
    others = settings.raft_peers.keys() - {settings.name}
    if unknown := sorted(others - settings.peer_urls.keys()):
        yield (
            "a transfer may choose an unhealthy group, and a rewind is refused; add the other conductors to "
            f"--peer-urls ({', '.join(unknown)})"
        )
    if others and not settings.peer_execution_urls:
        yield (
            "after a long outage, op-node can get the missed blocks only from its own peers; set the conductor's "
            "--peer-execution-urls"
        )
    if settings.healthcheck_interval_s >= SLOW_HEALTHCHECK_S:
        yield (
            f"a hung component is noticed only after three health checks of {settings.healthcheck_interval_s:g} s; "
            "remove --healthcheck.interval"
        )


async def _ask(client: RpcClient, method: str, *params: Any) -> Any:
    """Return the result, `MISSING` if the server lacks the method, or None after any other failure."""
    try:
        return await client.call(method, *params)
    except (RpcRejected, RpcNoResponse) as error:
        return MISSING if isinstance(error, RpcRejected) and error.code == METHOD_NOT_FOUND else None
