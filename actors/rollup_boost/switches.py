"""rollup-boost's operator switches, and the delivery of `miner_*` settings to its two execution clients."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from flashblocks.actors.component.switches import Switches, SwitchStore
from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.rollup_boost.clients import UpstreamClient
from flashblocks.rollup_boost.events import EngineTarget
from flashblocks.rollup_boost.selection import ExecutionMode
from flashblocks.tracing.logs import Logger

RETRY_S: Final = 0.5
UNSET_VALUES: Final = (0, "0x0", "0x", "")
"""Parameter values with which a `miner_*` call removes its limit."""


class RollupBoostSwitches(Switches, frozen=True):
    """The switches that survive a restart."""

    execution_mode: ExecutionMode | None = None
    """Set only while it differs from `--execution-mode`, which it overrides."""
    miner: dict[str, list[Any]] = msgspec.field(default_factory=dict)
    """The parameters of the latest accepted call of each `miner_*` method."""


class MinerSettings:
    """Keeps both execution clients at the latest `miner_*` settings.

    Upstream sends each call to the builder once, so a builder that is down or restarts builds without the throttle.
    Here a call is retried until the client responds, and repeated whenever the client reconnects.
    """

    def __init__(
        self, switches: SwitchStore[RollupBoostSwitches], clients: Mapping[EngineTarget, UpstreamClient], log: Logger
    ) -> None:
        self._switches = switches
        self._clients = clients
        self._log = log
        self._unsent: dict[EngineTarget, dict[str, None]] = {target: {} for target in clients}
        self._send_needed = {target: asyncio.Event() for target in clients}
        self._locks = {target: asyncio.Lock() for target in clients}

    def describe(self) -> dict[str, list[Any]]:
        """Return the parameters of the calls that currently set a limit, by method name."""
        calls = self._switches.current.miner
        return {method: params for method, params in calls.items() if any(each not in UNSET_VALUES for each in params)}

    async def set(self, method: str, params: list[Any], call_fallback_el: Callable[[], Awaitable[Any]]) -> Any:
        """Return the fallback EL's response to a call. If it accepts the call, store it and send it to the builder."""
        async with self._locks[EngineTarget.FALLBACK_EL]:
            response = await call_fallback_el()
            self._unsent[EngineTarget.BUILDER][method] = None
            self._send_needed[EngineTarget.BUILDER].set()  # the task runs after `update` has changed the current value
            await self._switches.update(miner={**self._switches.current.miner, method: params})
        return response

    def on_connected(self, target: EngineTarget) -> None:
        """Send all settings again, because the client may have restarted."""
        if self._switches.current.miner:
            self._unsent[target] = dict.fromkeys(self._switches.current.miner)
            self._send_needed[target].set()

    async def run(self, target: EngineTarget) -> None:
        """Deliver the settings to one client until cancelled."""
        while True:
            await self._send_needed[target].wait()
            self._send_needed[target].clear()
            while self._unsent[target]:
                method = next(iter(self._unsent[target]))
                del self._unsent[target][method]
                try:
                    async with self._locks[target]:
                        await self._clients[target].rpc.call(method, *self._switches.current.miner[method])
                except RpcRejected as error:
                    self._log.warning("miner setting rejected", peer=target.value, method=method, error=str(error))
                except RpcNoResponse:
                    self._unsent[target][method] = None
                    await asyncio.sleep(RETRY_S)
