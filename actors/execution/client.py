"""An execution client: a `LiveChain` behind two ports, the JWT-authenticated Engine API and the public RPC.

The fallback EL and the builder are both this client, with different payload sources. This module only wires the parts
together.
"""

import asyncio
import os
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
from prometheus_client import CollectorRegistry

from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.component.settings import SettingsError
from flashblocks.actors.component.switches import SwitchStore
from flashblocks.actors.component.transaction_crashes import open_crash_guard
from flashblocks.actors.execution.engine_api.handlers import EngineApi
from flashblocks.actors.execution.engine_api.payload_source import PayloadSource
from flashblocks.actors.execution.engine_api.spans import traced_methods
from flashblocks.actors.execution.evm.engine_cache import load_engine
from flashblocks.actors.execution.evm.native_libraries import load_native_libraries
from flashblocks.actors.execution.garbage_collection import collect_between_blocks
from flashblocks.actors.execution.live_chain import ChainCallbacks, LiveChain
from flashblocks.actors.execution.miner import MinerSwitches
from flashblocks.actors.execution.pool_intake import PoolIntake
from flashblocks.actors.execution.relay import Relay
from flashblocks.actors.execution.rpc.call_executor import CallExecutor
from flashblocks.actors.execution.rpc.eth_rpc import EthRpc
from flashblocks.actors.execution.rpc.pool_admin import PoolAdmin
from flashblocks.actors.execution.settings import ExecutionSettings
from flashblocks.actors.execution.store.chain_loader import open_chain
from flashblocks.actors.execution.store.genesis_import import load_genesis_file
from flashblocks.actors.execution.sync.backfill import ChainBackfill
from flashblocks.actors.execution.sync.sync_server import SyncServer
from flashblocks.actors.execution.warm_up import load_interpreter_when_idle
from flashblocks.actors.fork.reader import open_reader
from flashblocks.actors.links.jsonrpc.execution_peers import EXECUTION_RESULT_METHOD, OLDEST_STATE_METHOD
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.actors.links.jsonrpc.operator_methods import guard_operator_methods, require_token
from flashblocks.actors.links.jsonrpc.server import Access, ExtraPaths, Method, Probes
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.pings import PING_INGRESSES_METHOD, parse_ping_params
from flashblocks.execution.pool.pool import PoolLimits
from flashblocks.ingress.routing import PoolAge
from flashblocks.tracing.logs import Logger, last_warning
from flashblocks.wire import transactions as handover
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int

RPC_LIMITS = ServerLimits(request_size_bytes_max=5 * 1024 * 1024)
"""The same limits as on an rpc-node. Only the Engine API carries complete blocks."""


class ClientRole(msgspec.Struct, frozen=True):
    """What a builder's execution client and a fallback EL's do differently."""

    component: str
    sync_every_block: bool = True
    archive: bool = False
    cross_check: bool = False  # re-execute some blocks with the interpreter, which takes 15 MB
    trust_senders: bool = False  # trust the senders claimed for transactions forwarded with a valid JWT


class ExecutionClient:
    """One execution client. `create_source` receives the opened chain and returns its payload source."""

    def __init__(
        self,
        role: ClientRole,
        settings: ExecutionSettings,
        log: Logger,
        create_source: Callable[[LiveChain], PayloadSource],
        callbacks: ChainCallbacks = ChainCallbacks(),  # noqa: B008  immutable
        *,
        rpc_methods: Mapping[str, Method] | None = None,
        status: Callable[[], dict[str, Any]] | None = None,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self._role = role
        self._settings = settings
        self._platform = platform
        self.registry = CollectorRegistry()
        self._log = log
        self._status = status or (lambda: {})
        self.live = live = self._open(callbacks)
        has_run = live.chain.head.number > live.chain.genesis_number
        self.pool_age = PoolAge(platform.monotonic() if has_run else None)
        self.source = create_source(live)
        self._executor = CallExecutor(
            active_threads_max=1, throttled=True, wait_s_max=settings.call_wait_s_max, platform=platform
        )
        secret = read_jwt_secret(settings.jwt_secret_path)
        self.backfill = ChainBackfill(live, settings.peer_urls, secret)
        intake = PoolIntake(
            live.pool,
            live.recover_senders,
            live.on_submitted,
            trust_senders=role.trust_senders,
            fetch_accounts=live.fetch_accounts,
            clock=platform.schedule_time,
            accepts_era=live.accepts_era,
        )
        relay = Relay(live)
        self.forwarding = port = platform.forwarding_endpoint(
            intake.receive, secret, dropped=lambda: live.pool.drop_reasons, relayed=relay.pooled
        )
        live.pool.on_dropped = port.notify_dropped
        live.on_direct_send = partial(relay.on_direct_send, port)
        live.on_pool_head = partial(relay.repeat, port)
        engine = EngineApi(live, self.source, self.backfill)
        self.sync = engine.sync
        public = {
            **EthRpc(live, self.backfill, self._executor).methods(),
            "eth_syncing": self.sync.eth_syncing,
            "flashblocks_status": self._flashblocks_status,
            EXECUTION_RESULT_METHOD: self._execution_result,
            OLDEST_STATE_METHOD: self._oldest_state,
            **(rpc_methods or {}),
        }
        self._sync_server = None
        if live.persistence is not None:
            self._sync_server = SyncServer(live.chain, live.persistence, live.is_sequencing, platform)
            public |= self._sync_server.methods()
        admin = PoolAdmin(live).methods()
        self.engine_server = platform.rpc_server(
            settings.engine_host or settings.host,
            settings.engine_port,
            {
                **public,
                **admin,
                **traced_methods(live.stages, engine.methods()),
                PING_INGRESSES_METHOD: self._ping_ingresses,
            },
            name=f"{role.component} engine",
            log=log,
            access=Access(jwt_secret=secret),
            paths=ExtraPaths(posts=engine.posts()),
            probes=self._probes,
            registry=self.registry,
        )
        self.rpc_server = platform.rpc_server(
            settings.host,
            settings.rpc_port,
            {**guard_operator_methods(public, secret, settings.operator_addresses), **require_token(secret, admin)},
            name=f"{role.component} rpc",
            log=log,
            access=Access(method_secrets=[secret]),
            paths=ExtraPaths(links={handover.PATH: port}),
            probes=self._probes,
            limits=RPC_LIMITS,
            exposed_registry=self.registry,
        )

    def _open(self, callbacks: ChainCallbacks) -> LiveChain:
        role = self._role
        settings = self._settings
        log = self._log
        if settings.keep_blocks and settings.rewindable:
            raise SettingsError("--keep-blocks cannot be used with --rewindable, which can return to any block")
        data_dir = Path(settings.data_dir) if settings.data_dir else None
        genesis = load_genesis_file(settings.genesis_path, data_dir, log)
        is_dev_chain = genesis[0].is_dev_chain or settings.rewindable
        switches = SwitchStore(MinerSwitches, settings.data_dir, role.component, log)
        load_engine()  # first, because opening the chain may execute blocks
        load_native_libraries()
        persistence, chain = open_chain(
            genesis,
            data_dir,
            log,
            archive=role.archive or (is_dev_chain and not settings.keep_blocks),
            keep_blocks=settings.keep_blocks,
            has_peers=bool(settings.peer_urls),
            use_thread=not self._platform.simulated,
        )
        stages = self._platform.stages(role.component, settings.name, settings.data_dir, self.registry)
        return LiveChain(
            chain,
            persistence,
            PoolLimits(),
            switches,
            stages,
            self.registry,
            log,
            callbacks,
            self._request_block,
            sync_every_block=role.sync_every_block,
            is_dev_chain=is_dev_chain,
            cross_check=role.cross_check,
            group=settings.group,
            reader=open_reader(settings.genesis_path),
            crash_guard=None if data_dir is None or self._platform.simulated else open_crash_guard(data_dir),
            platform=self._platform,
        )

    def _request_block(self, block_hash: bytes) -> None:
        self.backfill.request_parent(block_hash)

    async def start(self) -> None:
        """Bind both ports."""
        await self.engine_server.start()
        await self.rpc_server.start()
        head = self.live.chain.head
        persistence = self.live.persistence
        self._log.info(
            "execution client started",
            engine=self.engine_server.url,
            rpc=self.rpc_server.url,
            head=head.number,
            block_hash=head.hash,
            dropped_bytes=persistence.store.dropped_bytes if persistence else 0,
        )

    async def run(self) -> None:
        """Run maintenance, garbage collection and backfill until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self.live.maintain())
            group.create_task(collect_between_blocks(lambda: self.live.chain.head.number, self._platform))
            group.create_task(self.backfill.run())
            if self._role.cross_check:
                group.create_task(load_interpreter_when_idle(self._platform))

    async def close(self) -> None:
        """Close the ports, tasks, threads and store. Idempotent."""
        await self.source.close()
        await self.engine_server.close()
        await self.rpc_server.close()
        await self.backfill.close()
        self._executor.close()
        if self.live.prefetcher is not None:
            await self.live.prefetcher.close()
        self.live.close()
        await asyncio.to_thread(self.live.stages.close)

    def announce_building(self) -> None:
        """Tell the ingresses that this client builds the next block."""
        self.pool_age.on_building(self._platform.monotonic())
        self.forwarding.notify_building()

    def status(self) -> dict[str, Any]:
        """Return the result of `flashblocks_status`."""
        head = self.live.chain.head
        followed = self.live.executor.blocks()
        return {
            "component": self._role.component,
            "name": self._settings.name,
            "group": self._settings.group,
            "pid": os.getpid(),
            "health": "ok" if self.live.store_error is None else self.live.store_error,
            "number": head.number,
            "hash": "0x" + head.hash.hex(),
            "index": followed[-1].last_index if followed else None,
            "following": followed[-1].number if followed else None,
            "pool": len(self.live.pool),
            "links_accepted": self.forwarding.links_accepted,
            "pool_age": self.pool_age.describe(self._platform.monotonic()),
            "era": self.live.era,
            "dev_chain": self.live.is_dev_chain,
            "last_warning": last_warning(self.live.log),
            **self.sync.describe(),
            "switches": self.live.miner.switches.describe(),
            **self._status(),
        }

    async def _flashblocks_status(self) -> dict[str, Any]:
        return self.status()

    async def _ping_ingresses(self, *params: Any) -> int:
        return await self.forwarding.pings.count(*parse_ping_params(params))

    async def _execution_result(self, payload_id: str, index: int) -> str | None:
        """Return a flashblock's encoded execution result for another follower, or None if it has no long runs."""
        found = self.live.executor.execution_result(to_bytes(payload_id, 8, "payloadId"), index)
        return data(found.to_bytes()) if found.runs else None

    async def _oldest_state(self, number: Any, block_hash: Any) -> str | None:
        """Return the oldest block that this client can rewind to, or None if it has yet to import the given target."""
        chain = self.live.chain
        target_number = to_int(number, "number")
        target_hash = to_bytes(block_hash, 32, "hash")
        oldest = chain.oldest_state_number()
        if target_number < oldest:
            return quantity(oldest)
        if self._sync_server is not None and not self.live.is_dev_chain:  # the state must last until the rewind
            self._sync_server.hold_checkpoints()
        return quantity(oldest) if chain.canonical_hash(target_number) == target_hash else None

    def _probes(self) -> Probes:
        if self.live.store_error is not None:
            return Probes((503, self.live.store_error), (503, self.live.store_error))
        if self.backfill.target_number is not None:
            return Probes((200, "OK"), (503, f"syncing to block {self.backfill.target_number}"))
        return Probes()
