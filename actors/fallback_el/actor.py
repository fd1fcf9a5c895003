"""The fallback EL, in op-geth's role: validates the builder's flashblocks, and builds when the builder is down."""

from pathlib import Path
from typing import Annotated, Any

from msgspec import Meta

from flashblocks.actors.execution.client import ClientRole, ExecutionClient
from flashblocks.actors.execution.settings import ExecutionSettings
from flashblocks.actors.execution.warm_up import warm_up
from flashblocks.actors.fallback_el.builder_crashes import BuilderCrashes
from flashblocks.actors.fallback_el.payloads import FallbackPayloadSource
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.tracing.logs import Logger


class Settings(ExecutionSettings, frozen=True, kw_only=True):
    """The fallback EL's options."""

    sync_every_block: Annotated[
        bool,
        Meta(
            description="Fsync the chain store after new blocks, so that they survive a power loss and not only a "
            "killed process"
        ),
    ] = True
    archive: Annotated[bool, Meta(description="Serve the state of every block, not only of the last 128")] = False
    second_opinions: Annotated[
        bool,
        Meta(
            description="Cross-check the EVM by re-executing occasional blocks with a second implementation; one "
            "client per machine is enough"
        ),
    ] = True


class FallbackEl:
    """The fallback EL component. After `start` it serves immediately, at the head where it was stopped or killed."""

    def __init__(self, settings: Settings, log: Logger, platform: Platform = REAL_PLATFORM) -> None:
        platform = platform.for_chain_of(settings)
        self._platform = platform
        self.settings = settings
        role = ClientRole("fallback-el", settings.sync_every_block, settings.archive, settings.second_opinions)
        self.client = ExecutionClient(role, settings, log, FallbackPayloadSource, platform=platform)
        if settings.data_dir and not platform.simulated:
            self.client.live.crash_guard.postponed = BuilderCrashes(Path(settings.data_dir), platform.monotonic)

    async def start(self) -> None:
        """Bind the Engine API and the RPC port."""
        warm_up(self.client.live.chain, self._platform)
        await self.client.start()

    async def run(self) -> None:
        """Run the execution client until cancelled."""
        await self.client.run()

    async def update_addresses(self, settings: Settings) -> None:
        """Use the peers of `settings` from now on."""
        await self.client.backfill.peers.set_urls(settings.peer_urls)

    async def close(self) -> None:
        """Close the ports and files. Idempotent."""
        await self.client.close()

    def status(self) -> dict[str, Any]:
        """Return the status shown by `flashblocks status`."""
        return self.client.status()
