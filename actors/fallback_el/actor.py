"""The fallback EL, in op-geth's role: validates the builder's flashblocks, and builds when the builder is down."""

from __future__ import annotations

from typing import Any

import msgspec

from flashblocks.actors.execution.client import ClientOptions, ExecutionClient
from flashblocks.actors.execution.warm_up import warm_up
from flashblocks.actors.fallback_el.payloads import FallbackPayloadSource


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The fallback EL's options."""

    name: str
    group: int = 0
    host: str = "127.0.0.1"
    engine_host: str = ""
    """Address of the Engine API, which only the own group talks to; empty is `host`."""
    data_dir: str = ""
    """Directory of the chain store and the logs; empty keeps the chain in memory only."""
    log_level: str = "info"
    jwt_secret_path: str = ""
    """File with the Engine API's secret in hex; empty lets everybody in (tests only)."""
    operator_addresses: list[str] = []
    """Who may command from other machines without a token of the JWT secret; `*`: everybody."""
    genesis_path: str
    engine_port: int = 8551
    rpc_port: int = 8544
    peer_urls: list[str] = []
    """RPC of other execution clients, for blocks that were missed."""
    sync_every_block: bool = True
    """Force each block to the medium, so that it survives power loss and not only a killed process."""
    archive: bool = False
    """Answer the state after every block, not only after the last 128."""
    second_opinions: bool = True
    """Execute a block with both engines now and then; one client of a machine is enough for that."""
    rewindable: bool = False
    """A development chain that is taken back: to any block, and what is withdrawn does not wait in the pool again."""


class FallbackEl:
    """The fallback EL component. After `start` it serves immediately, at the head where it was stopped or killed."""

    def __init__(self, settings: Settings, log: Any) -> None:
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
            rewindable=settings.rewindable,
            cross_check=settings.second_opinions,
        )
        self.client = ExecutionClient(options, log, FallbackPayloadSource)

    async def start(self) -> None:
        """Bind the Engine API and the RPC port."""
        warm_up(self.client.live.chain)
        await self.client.start()

    async def run(self) -> None:
        """Run the execution client until cancelled."""
        await self.client.run()

    async def close(self) -> None:
        """Close the ports and files. Idempotent."""
        await self.client.close()

    def status(self) -> dict[str, Any]:
        """Return the status shown by `flashblocks status`."""
        return self.client.status()
