"""The builder: an execution client that builds its payloads as flashblocks and streams them.

It adds three things to the shared execution client: the payload source, the flashblock WebSocket (binary frames for our
components, JSON text for other subscribers) and ``eth_sendBundle``.
"""

import asyncio
import sys
import time
from typing import Annotated, Any

from msgspec import Meta

from flashblocks.actors.builder.candidates import FlashblockFactory
from flashblocks.actors.builder.metrics import builder_metrics
from flashblocks.actors.builder.publisher import FlashblockPublisher
from flashblocks.actors.builder.source import FlashblockSource
from flashblocks.actors.component.options import (
    BlockTimeS,
    FlashblockTimeMs,
)
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.execution.client import ClientRole, ExecutionClient
from flashblocks.actors.execution.live_chain import ChainCallbacks, LiveChain
from flashblocks.actors.execution.settings import EnginePort, ExecutionSettings, RpcPort
from flashblocks.actors.execution.warm_up import warm_up
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.frame_server import Peer
from flashblocks.builder.bundles import add_bundle, parse_bundle
from flashblocks.builder.core import EXTRA_DEADLINE_S_DEFAULT
from flashblocks.builder.schedule import (
    BLOCK_TIME_MS_DEFAULT,
    END_BUFFER_MS_DEFAULT,
    FLASHBLOCK_TIME_MS_DEFAULT,
    SEND_OFFSET_MS_DEFAULT,
    FlashblockTiming,
)
from flashblocks.execution.chain.chain import HeadChange
from flashblocks.execution.chain.flashblock_executor import ValidationResult
from flashblocks.tracing.logs import Logger
from flashblocks.tracing.upstream_metrics import version_info
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND, RpcError
from flashblocks.wire.seal_request import FLUSH_METHOD

SUBSCRIBERS_MAX_DEFAULT = 256
DROPPED_CODE = -32000


class Settings(ExecutionSettings, frozen=True, kw_only=True):
    """The builder's options. The timing defaults are explained in `flashblocks.builder.schedule`."""

    engine_port: EnginePort = 8552
    rpc_port: RpcPort = 8543
    ws_port: Annotated[int, Meta(description="TCP port of the flashblock WebSocket stream; 0 picks a free port")] = 1111
    block_time_s: BlockTimeS = BLOCK_TIME_MS_DEFAULT // 1000
    flashblock_time_ms: FlashblockTimeMs = FLASHBLOCK_TIME_MS_DEFAULT
    send_offset_ms: Annotated[
        int, Meta(description="Shift of every flashblock's publication time, in milliseconds; negative is earlier")
    ] = SEND_OFFSET_MS_DEFAULT
    end_buffer_ms: Annotated[
        int, Meta(description="Time at the end of each block in which no flashblock is published, in milliseconds")
    ] = END_BUFFER_MS_DEFAULT
    extra_block_deadline_secs: Annotated[
        float,
        Meta(
            description="Seconds after a block's timestamp until its build is cancelled if getPayload is never called"
        ),
    ] = EXTRA_DEADLINE_S_DEFAULT
    max_gas_per_txn: Annotated[
        int, Meta(description="Drop transactions that use more than this much gas; 0 means no limit")
    ] = 0
    max_uncompressed_block_size: Annotated[
        int, Meta(description="Maximum total size of a block's encoded transactions, in bytes; 0 means no limit")
    ] = 0
    enable_revert_protection: Annotated[
        bool, Meta(description="Accept eth_sendBundle, whose transaction is dropped instead of included if it reverts")
    ] = True
    ws_subscriber_limit: Annotated[
        int,
        Meta(
            description="Maximum number of flashblock stream subscribers, counted separately for cluster components "
            "and external clients; 0 means no limit"
        ),
    ] = SUBSCRIBERS_MAX_DEFAULT


class Builder:
    """The builder component: an execution client, a flashblock stream and a bundle pool."""

    def __init__(self, settings: Settings, log: Logger, platform: Platform = REAL_PLATFORM) -> None:
        platform = platform.for_chain_of(settings)
        self._platform = platform
        self.settings = settings
        self._log = log
        self.metrics = builder_metrics(metric_flags(settings))
        self._tasks = Tasks()
        self.stream = platform.frame_server(
            settings.engine_host or settings.host,
            settings.ws_port,
            None,
            on_peer=self._on_peer_changed,
            peers_max=settings.ws_subscriber_limit or sys.maxsize,
            tasks=self._tasks,
        )
        self.client = ExecutionClient(
            ClientRole("builder", trust_senders=True),  # the builder only proposes; the fallback EL validates
            settings,
            log,
            self._create_source,
            ChainCallbacks(
                self._on_flashblock_applied, self._on_flashblock_validated, self._on_head_changed, self._on_submitted
            ),
            rpc_methods={
                "eth_sendBundle": self._send_bundle,
                FLUSH_METHOD: self._flush,
            },
            status=self._status,
            platform=platform,
        )
        self.bundles = self.client.live.bundles
        self.client.registry.register(self.metrics)
        self.client.registry.register(version_info())
        receipts = self.client.rpc_server.methods["eth_getTransactionReceipt"]

        async def receipt_or_dropped(tx_hash: Any) -> Any:
            found = await receipts(tx_hash)
            if found is None and self.bundles.was_dropped(to_bytes(tx_hash, 32, "hash")):
                raise RpcError(DROPPED_CODE, "the transaction was dropped from the pool")
            return found

        self.client.rpc_server.methods["eth_getTransactionReceipt"] = receipt_or_dropped

    def _create_source(self, live: LiveChain) -> FlashblockSource:
        settings = self.settings
        self.source = FlashblockSource(
            live,
            FlashblockTiming(
                settings.block_time_s * 1000,
                settings.flashblock_time_ms,
                settings.send_offset_ms,
                settings.end_buffer_ms,
            ),
            FlashblockFactory(
                live,
                self.metrics,
                gas_per_transaction=settings.max_gas_per_txn or None,
                uncompressed_bytes_per_block=settings.max_uncompressed_block_size or None,
            ),
            FlashblockPublisher(live, self.stream, self.metrics),
            self.metrics,
            on_bug=self._tasks.fail,
            extra_deadline_s=settings.extra_block_deadline_secs,
            on_build_started=self._on_build_started,
        )
        return self.source

    def _on_build_started(self) -> None:
        self.client.announce_building()  # the client exists before the first build starts

    async def start(self) -> None:
        """Bind the three ports."""
        warm_up(self.client.live.chain, self._platform)
        await self.stream.start()
        await self.client.start()

    async def run(self) -> None:
        """Run the client until cancelled. Raises if a background task fails with a bug."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.client.run())
            tasks.create_task(self._tasks.wait())

    async def update_addresses(self, settings: Settings) -> None:
        """Use the peers of `settings` from now on."""
        await self.client.backfill.peers.set_urls(settings.peer_urls)

    async def close(self) -> None:
        """Close the client and the flashblock stream."""
        await self.client.close()
        await self.stream.close()

    def status(self) -> dict[str, Any]:
        """Return the status shown by ``flashblocks status``."""
        return self.client.status()

    def _status(self) -> dict[str, Any]:
        job = self.source.core
        return {"job": job.phase.value, "building_index": job.index, "bundles": len(self.bundles)}

    def _on_peer_changed(self, peer: Peer, joined: bool) -> None:
        self.metrics.gauge("ws_connections_active", len(self.stream.peers))
        self.metrics.set_count("ws_publish_lagged", self.stream.counters.shed)
        if joined:
            self.source.publisher.replay_to(peer)

    def _on_flashblock_applied(self, flashblock: Flashblock, committed: bool) -> None:
        self.source.on_flashblock_applied(flashblock)

    def _on_flashblock_validated(self, result: ValidationResult, took_s: float) -> None:
        """Record the validation result of another builder's flashblock."""
        if result.status == "VALID":
            self.client.pool_age.on_following()
            self.metrics.count("block_synced_success")
            self.metrics.observe("flashblock_sync_duration", took_s)
        elif result.status == "INVALID":
            self.metrics.count("invalid_synced_blocks_count")

    def _on_head_changed(self, change: HeadChange) -> None:
        head = self.client.live.chain.head
        self.source.on_head_changed(head.number, head.hash)

    def _on_submitted(self, tx_hash: bytes) -> None:
        self.source.on_submitted(tx_hash)

    async def _flush(self, tx_hash: Any) -> None:
        if not self.client.live.is_dev_chain:
            raise RpcError(METHOD_NOT_FOUND, f"the method {FLUSH_METHOD} does not exist/is not available")
        await self.source.flush(to_bytes(tx_hash, 32, "hash"))

    async def _send_bundle(self, obj: Any) -> dict[str, str]:
        if not self.settings.enable_revert_protection:
            raise RpcError(METHOD_NOT_FOUND, "the method eth_sendBundle does not exist/is not available")
        self.metrics.count("bundle_requests")
        began = time.perf_counter()
        try:
            head = self.client.live.chain.head
            bundle = parse_bundle(obj, head.number, head.header.timestamp)
            tx_hash = add_bundle(bundle, self.bundles, self.client.live.pool)
        except RpcError:
            self.metrics.count("failed_bundles")
            raise
        self.client.live.arrival.set()
        self.metrics.count("valid_bundles")
        self.metrics.observe("bundle_receive_duration", time.perf_counter() - began)
        return {"bundleHash": data(tx_hash)}


def metric_flags(settings: Settings) -> dict[str, float]:
    """Return the numeric and boolean settings, which op-rbuilder exports as ``op_rbuilder_flags_…``."""
    named = {name: getattr(settings, name) for name in settings.__struct_fields__}
    return {name: float(value) for name, value in named.items() if isinstance(value, bool | int | float)}
