"""The fallback EL, in op-geth's role: validates the builder's flashblocks, and builds when the builder is down."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import msgspec
from msgspec import Meta

from flashblocks.actors.component.options import GenesisPath, Group, Host, KeepBlocks, LogLevel, Name
from flashblocks.actors.execution.client import ClientOptions, ExecutionClient
from flashblocks.actors.execution.warm_up import warm_up
from flashblocks.actors.fallback_el.builder_crashes import BuilderCrashes
from flashblocks.actors.fallback_el.payloads import FallbackPayloadSource
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.tracing.logs import Logger


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fallback EL's options."""

    name: Name
    group: Group = 0
    host: Host = "127.0.0.1"
    engine_host: Annotated[
        str, Meta(description="IP address for the Engine API, which only this group uses; empty uses --host")
    ] = ""
    data_dir: Annotated[
        str, Meta(description="Directory for the chain store and traces; empty keeps the chain in memory only")
    ] = ""
    log_level: LogLevel = "info"
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the file with the Engine API's JWT secret in hex; empty disables authentication "
            "(tests only)"
        ),
    ] = ""
    operator_addresses: Annotated[
        list[str],
        Meta(
            description="Remote IP addresses or networks that may call operator methods without a JWT; `*` allows all"
        ),
    ] = []
    genesis_path: GenesisPath
    engine_port: Annotated[int, Meta(description="TCP port of the Engine API; 0 picks a free port")] = 8551
    rpc_port: Annotated[int, Meta(description="TCP port of the Ethereum JSON-RPC; 0 picks a free port")] = 8544
    peer_urls: Annotated[
        list[str], Meta(description="RPC URLs of other execution clients, used to backfill missed blocks")
    ] = []
    sync_every_block: Annotated[
        bool,
        Meta(
            description="Fsync the chain store after new blocks, so that they survive a power loss and not only a "
            "killed process"
        ),
    ] = True
    archive: Annotated[bool, Meta(description="Serve the state of every block, not only of the last 128")] = False
    keep_blocks: KeepBlocks = 0
    second_opinions: Annotated[
        bool,
        Meta(
            description="Cross-check the EVM by re-executing occasional blocks with a second implementation; one "
            "client per machine is enough"
        ),
    ] = True
    rewindable: Annotated[
        bool,
        Meta(
            description="Run a development chain that can be rewound to any block; rewound transactions do not return"
            " to the pool"
        ),
    ] = False


class FallbackEl:
    """The fallback EL component. After `start` it serves immediately, at the head where it was stopped or killed."""

    def __init__(self, settings: Settings, log: Logger, platform: Platform = REAL_PLATFORM) -> None:
        self._platform = platform
        self.settings = settings
        options = ClientOptions(
            component="fallback-el",
            name=settings.name,
            group=settings.group,
            host=settings.host,
            engine_host=settings.engine_host,
            engine_port=settings.engine_port,
            rpc_port=settings.rpc_port,
            genesis_path=settings.genesis_path,
            data_dir=settings.data_dir,
            jwt_secret_path=settings.jwt_secret_path,
            operator_addresses=settings.operator_addresses,
            peer_urls=settings.peer_urls,
            sync_every_block=settings.sync_every_block,
            archive=settings.archive,
            keep_blocks=settings.keep_blocks,
            rewindable=settings.rewindable,
            cross_check=settings.second_opinions,
        )
        self.client = ExecutionClient(options, log, FallbackPayloadSource, platform=platform)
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
