"""Apply `miner_*` settings, such as op-batcher's throttle, to every group, so that they hold after a failover.

A conductor sends a call to its own rollup-boost, which passes it to the builder and the fallback EL. It then sends the
latest call of each method to the other conductors, which do the same. The latest call wins. This bypasses the Raft log,
because any conductor must accept these calls, with or without a quorum.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.actors.component.switches import MINER_METHODS, SwitchStore
from flashblocks.actors.conductor.peer_client import PeerClient
from flashblocks.actors.conductor.switches import ConductorSwitches, MinerCall
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.tracing.logs import Logger
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError

CALL_S_MAX: Final = 5.0
RETRY_S: Final = 0.5
RESEND_INTERVAL_S: Final = 10.0
"""Interval at which peers get the settings again, in case one has lost its disk."""
MERGE_METHOD: Final = "flashblocks_mergeMinerCalls"


class MinerRelay:
    """One conductor's part in applying `miner_*` calls to the whole cluster. It is idle until the first call."""

    def __init__(
        self,
        node: str,
        switches: SwitchStore[ConductorSwitches],
        rollup_boost: RpcClient,
        peers: list[PeerClient],
        clock: Callable[[], float],
        log: Logger,
    ) -> None:
        self._node = node
        self._switches = switches
        self._rollup_boost = rollup_boost
        self._peers = {peer: asyncio.Event() for peer in peers}
        self._clock = clock
        self._log = log
        self._applied: dict[str, MinerCall] = {}
        self._apply_needed = asyncio.Event()
        self._apply_lock = asyncio.Lock()

    def proxies(self) -> dict[str, Method]:
        """Return the `miner_*` handlers by method name."""
        return {method: partial(self._set, method) for method in MINER_METHODS}

    async def merge(self, obj: Any) -> None:
        """Adopt the calls from a peer that are later than the known ones."""
        try:
            calls = msgspec.convert(obj, dict[str, MinerCall])
        except msgspec.ValidationError as error:
            raise RpcError(INVALID_PARAMS, f"invalid miner calls: {error}") from None
        if not calls.keys() <= MINER_METHODS:
            raise RpcError(INVALID_PARAMS, f"invalid miner calls: expected only {', '.join(sorted(MINER_METHODS))}")
        known = self._switches.current.miner
        if later := {method: call for method, call in calls.items() if call.supersedes(known.get(method))}:
            await self._store(later)

    async def set_peers(self, peers: list[PeerClient]) -> None:
        """Replace the peers, while `run` is not running."""
        await asyncio.gather(*(client.close() for client in self._peers))
        self._peers = {peer: asyncio.Event() for peer in peers}

    async def run(self) -> None:
        """Deliver the calls to rollup-boost and the peers until cancelled."""
        if self._switches.current.miner:
            self._wake()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_applied())
            for peer, changed in self._peers.items():
                group.create_task(self._keep_peer_updated(peer, changed))

    async def close(self) -> None:
        """Close the connections."""
        await asyncio.gather(self._rollup_boost.close(), *(client.close() for client in self._peers))

    async def _set(self, method: str, *params: Any) -> Any:
        """Apply a call to this group first: only a call that the execution client accepts is passed on."""
        async with self._apply_lock:
            try:
                response = await self._rollup_boost.call(method, *params, timeout_s=CALL_S_MAX)
            except RpcRejected as error:
                raise RpcError(error.code, error.message, error.data) from None
            except RpcNoResponse as error:
                raise RpcError(SERVER_ERROR, str(error)) from None
            previous = self._switches.current.miner.get(method)
            # The previous call may come from a host whose clock is ahead.
            at = max(self._clock(), 0.0 if previous is None else math.nextafter(previous.at, math.inf))
            call = self._applied[method] = MinerCall(list(params), at, self._node)
            await self._store({method: call})
        return response

    async def _store(self, calls: Mapping[str, MinerCall]) -> None:
        self._wake()  # the tasks run after `update` has changed the current value
        await self._switches.update(miner={**self._switches.current.miner, **calls})

    def _wake(self) -> None:
        for event in (self._apply_needed, *self._peers.values()):
            event.set()

    async def _keep_applied(self) -> None:
        while True:
            await self._apply_needed.wait()
            self._apply_needed.clear()
            if not all([await self._apply(method) for method in self._switches.current.miner]):
                self._apply_needed.set()
                await asyncio.sleep(RETRY_S)

    async def _apply(self, method: str) -> bool:
        """Send the latest call of `method` to rollup-boost unless it has it; return whether it has it now."""
        async with self._apply_lock:
            call = self._switches.current.miner[method]
            if self._applied.get(method) != call:
                try:
                    await self._rollup_boost.call(method, *call.params, timeout_s=CALL_S_MAX)
                except (RpcRejected, RpcNoResponse) as error:  # rollup-boost also rejects while its fallback EL is down
                    self._log.debug("failed to apply miner setting; retrying", method=method, error=str(error))
                    return False
                self._applied[method] = call
        return True

    async def _keep_peer_updated(self, peer: PeerClient, changed: asyncio.Event) -> None:
        await changed.wait()
        while True:
            changed.clear()
            delay_s = RESEND_INTERVAL_S
            try:
                await peer.call(MERGE_METHOD, msgspec.to_builtins(self._switches.current.miner), timeout_s=CALL_S_MAX)
            except (RpcRejected, RpcNoResponse) as error:
                self._log.debug("failed to send miner settings to peer; retrying", peer=peer.url, error=str(error))
                delay_s = RETRY_S
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(changed.wait(), delay_s)
