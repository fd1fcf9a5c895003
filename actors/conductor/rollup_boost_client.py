"""The conductor's queries of rollup-boost's health and execution mode."""

import asyncio
from contextlib import suppress

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import OWN_HEALTH_PATH
from flashblocks.conductor.actions import QueryRollupBoostAction
from flashblocks.conductor.events import RollupBoostHealthEvent
from flashblocks.conductor.health import ROLLUP_BOOST_UNAVAILABLE
from flashblocks.tracing.logs import Logger
from flashblocks.wire.hexadecimal import WireError, to_int, to_object

CALL_ERRORS = (RpcRejected, RpcNoResponse, WireError)


class RollupBoostClient:
    """Clients for rollup-boost's main port and, if its URL is known, its debug port."""

    def __init__(self, client: RpcClient, debug: RpcClient | None, log: Logger) -> None:
        self.client = client
        self.debug = debug
        self.is_upstream = False
        """Whether rollup-boost streamed plain JSON when it was last connected."""
        self._log = log

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(*(each.close() for each in (self.client, self.debug) if each is not None))

    async def health(self, request: QueryRollupBoostAction, *, is_op_node_resetting: bool) -> RollupBoostHealthEvent:
        """Query the health status, and the execution client too if upstream's status may be a minute old.

        That applies to a 503, and to any status during a reset: the op-node then only reads blocks, and rollup-boost
        does not record the failure of a call that it merely forwards.
        """
        try:
            status, _ = await self.client.get(OWN_HEALTH_PATH)
        except RpcNoResponse as error:
            self._log.debug("rollup-boost health query failed", error=str(error))
            return RollupBoostHealthEvent(None, request)
        if self.is_upstream and status == ROLLUP_BOOST_UNAVAILABLE:
            return RollupBoostHealthEvent(status, request, engine_head_number=await self.engine_head_number())
        if self.is_upstream and is_op_node_resetting and await self.engine_head_number() is None:
            return RollupBoostHealthEvent(ROLLUP_BOOST_UNAVAILABLE, request)
        return RollupBoostHealthEvent(status, request)

    async def engine_head_number(self) -> int | None:
        """Return the number of the fallback EL's head, or None if it does not respond."""
        with suppress(*CALL_ERRORS):
            return to_int(await self.client.call("eth_blockNumber"))
        return None

    async def execution_mode(self) -> str:
        """Return `enabled`, `dry_run` or `disabled`, or an empty string if the mode cannot be read."""
        if self.debug is not None:
            with suppress(*CALL_ERRORS):
                response = to_object(await self.debug.call("debug_getExecutionMode"), "response")
                return str(response.get("execution_mode", ""))
        return ""
