"""op-node's RPC methods: `admin_*`, `optimism_*` and `opp2p_*` as upstream, plus our `flashblocks_*` methods."""

import contextlib
from collections.abc import Callable
from typing import Any

from flashblocks._version import package_version
from flashblocks.actors.component.log_levels import parse_log_level
from flashblocks.actors.component.switches import CONDUCTOR_USER_AGENTS, SwitchNotSaved, SwitchStore
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.stories import story_lines
from flashblocks.actors.op_node.deposits import DepositRegistry, deposit_from_json
from flashblocks.actors.op_node.driver import OpNodeDriver
from flashblocks.actors.op_node.settings import Settings
from flashblocks.actors.op_node.switches import OpNodeSwitches
from flashblocks.op_node import events
from flashblocks.op_node.deposits import DepositRejected, UserDeposit, encode_user_deposit
from flashblocks.op_node.dev_clock import DevClock
from flashblocks.op_node.l1 import L1Block
from flashblocks.op_node.payload_queue import QUEUE_PAYLOADS_MAX
from flashblocks.op_node.references import block_ref_from_json, block_ref_from_payload
from flashblocks.tracing.logs import set_level
from flashblocks.wire.engine import Envelope
from flashblocks.wire.hexadecimal import WireError, data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import INVALID_PARAMS, SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.seal_request import SEAL_METHOD, SealRequest

OUTPUT_VERSION = b"\0" * 32


class OpNodeRpc:
    """The RPC handlers of one op-node. `status` supplies the result of `flashblocks_status`."""

    def __init__(
        self,
        settings: Settings,
        driver: OpNodeDriver,
        engine: EngineClient,
        deposits: DepositRegistry,
        switches: SwitchStore[OpNodeSwitches],
        beat_time: Callable[[], float],
        status: Callable[[], dict[str, Any]],
    ) -> None:
        self._settings = settings
        self._driver = driver
        self._core = driver.core
        self._config = driver.core.config.to_json()
        self._engine = engine
        self._deposits = deposits
        self._switches = switches
        self._beat_time = beat_time
        self._status = status

    def methods(self) -> dict[str, Method]:
        """Return the handlers by method name, for `RpcServer`."""
        return {
            "admin_startSequencer": self.start_sequencer,
            "admin_stopSequencer": self.stop_sequencer,
            "admin_sequencerActive": self.sequencer_active,
            "admin_postUnsafePayload": self.post_unsafe_payload,
            "flashblocks_postPayloads": self.post_payloads,
            "admin_overrideLeader": self.override_leader,
            "admin_conductorEnabled": self.conductor_enabled,
            "admin_setRecoverMode": self.set_recover_mode,
            "admin_setSequencerMaxSafeLag": self.set_max_safe_lag,
            "admin_resetDerivationPipeline": self.reset,
            "admin_setLogLevel": self.set_log_level,
            "optimism_syncStatus": self.sync_status,
            "optimism_rollupConfig": self.rollup_config,
            "optimism_outputAtBlock": self.output_at_block,
            "optimism_version": self.version,
            "opp2p_self": self.p2p_self,
            "opp2p_peerStats": self.peer_stats,
            "flashblocks_clearOperatorStop": self.clear_operator_stop,
            "flashblocks_goBack": self.rewind,
            "flashblocks_injectDeposit": self.inject_deposit,
            "flashblocks_placeDeposit": self.place_deposit,
            "flashblocks_forceDeposits": self.force_deposits,
            "flashblocks_forcedDeposits": self.forced_deposits,
            "flashblocks_deposits": self.deposits,
            **self._deposits.methods(),
            SEAL_METHOD: self.request_seal,
            "flashblocks_status": self.status,
            "flashblocks_story": self.story,
        }

    async def start_sequencer(self, block_hash: str) -> None:
        """Start sequencing on this head, if the conductor confirms that this group is the leader."""
        response = await self._driver.start_sequencer(to_bytes(block_hash, 32, "hash"))
        if response.error:
            raise RpcError(SERVER_ERROR, response.error)
        if self._settings.conductor_enabled:
            await self.clear_operator_stop()
        else:
            await self._switches.update(sequencer="started" if self._settings.sequencer_stopped else None)

    async def clear_operator_stop(self) -> None:
        """Forget an operator's stop, because the conductor controls the sequencer again."""
        with contextlib.suppress(SwitchNotSaved):  # harmless: with a conductor, the op-node always starts stopped
            await self._switches.update(sequencer=None)

    async def stop_sequencer(self) -> str:
        """Stop sequencing and return the hash of the last committed head. An operator's stop survives a restart."""
        response = await self._driver.stop_sequencer()
        if response.error:
            raise RpcError(SERVER_ERROR, response.error)
        if not (self._settings.conductor_enabled and CALLER.get().user_agent.startswith(CONDUCTOR_USER_AGENTS)):
            await self._switches.update(sequencer="stopped")
        return data(b"\0" * 32 if self._core.head is None else self._core.head.hash)

    async def sequencer_active(self) -> bool:
        """Return whether the sequencer is running."""
        return self._core.driver.active

    async def post_unsafe_payload(self, envelope: Any) -> None:
        """Import a committed payload. A payload that is already known counts as success."""
        await self.post_payloads([envelope])

    async def post_payloads(self, envelopes: Any) -> None:
        """Import consecutive committed payloads, which the engine should already have executed as flashblocks."""
        if not isinstance(envelopes, list) or not 0 < len(envelopes) <= QUEUE_PAYLOADS_MAX:
            raise RpcError(INVALID_PARAMS, f"expected a list of 1 to {QUEUE_PAYLOADS_MAX} payloads")
        *ancestors, last = [Envelope.from_json(envelope) for envelope in envelopes]
        text = (await self._driver.import_payload(last, tuple(ancestors))).error
        if text:
            bad_hash = "hash" in text and "INVALID" in text
            raise RpcError(SERVER_ERROR, f"payload has bad block hash: {text}" if bad_hash else text)

    async def rewind(self, number: Any, block_hash: str) -> None:
        """Make an ancestor the head. The conductor calls this after a rewind has been committed."""
        text = (await self._driver.rewind(to_int(number, "number"), to_bytes(block_hash, 32, "hash"))).error
        if text:
            raise RpcError(SERVER_ERROR, text)

    async def override_leader(self) -> None:
        """Sequence without the conductor's approval until the next restart, for disaster recovery."""
        self._driver.log.error("leader overridden: payloads are inserted without being committed by a quorum")
        self._driver.dispatch(events.LeaderOverriddenEvent())

    async def conductor_enabled(self) -> bool:
        """Return whether this op-node is controlled by a conductor."""
        return self._settings.conductor_enabled

    async def set_recover_mode(self, on: bool) -> None:
        """Turn recover mode, in which blocks exclude pool transactions, on or off."""
        if not isinstance(on, bool):
            raise WireError("recover mode: expected true or false")
        self._driver.dispatch(events.RecoverModeSetEvent(on))
        await self._switches.update(recover_mode=on)

    async def set_max_safe_lag(self, lag: Any) -> None:
        """Pause building while the head is `lag` blocks ahead of the safe head; 0 means no limit."""
        blocks = to_int(lag, "lag")
        self._driver.dispatch(events.MaxSafeLagSetEvent(blocks))
        await self._switches.update(max_safe_lag=blocks)

    async def reset(self) -> None:
        """Read the head from the engine again."""
        self._driver.dispatch(events.HeadInvalidatedEvent())

    async def set_log_level(self, level: str) -> None:
        """Set the log level. Accepts geth's level names."""
        try:
            name = parse_log_level(str(level))
        except ValueError as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        set_level(self._driver.log, name)
        await self._switches.update(log_level=None if name == parse_log_level(self._settings.log_level) else name)

    async def sync_status(self) -> dict[str, Any]:
        """Return the L1 and L2 heads in upstream op-node's format, with a sync's target and recover mode if set."""
        head = self._core.head
        labels = self._core.labels
        chain = self._core.l1
        if head is None:
            raise RpcError(SERVER_ERROR, "the engine's head is not known yet")
        target = self._core.engine_sync.target

        def l1_ref(number: int) -> dict[str, Any]:
            return _l1_ref(chain.block(min(number, chain.hashed_number)))  # later blocks are still being hashed

        l1 = l1_ref(chain.head_number(self._beat_time()))
        unsafe = head.to_json()
        safe = labels.safe.to_json()
        finalized_l1 = l1_ref(labels.finalized.l1_origin.number)
        return {
            "current_l1": l1,
            "current_l1_finalized": finalized_l1,
            "head_l1": l1,
            "safe_l1": l1_ref(labels.safe.l1_origin.number),
            "finalized_l1": finalized_l1,
            "unsafe_l2": unsafe,
            "safe_l2": safe,
            "finalized_l2": labels.finalized.to_json(),
            "pending_safe_l2": safe,
            "cross_unsafe_l2": unsafe,
            "local_safe_l2": safe,
            **({} if target is None else {"engine_sync_target": block_ref_from_payload(target.payload).to_json()}),
            **({"recover_mode": True} if self._core.driver.recover_mode else {}),
        }

    async def rollup_config(self) -> dict[str, Any]:
        """Return the rollup configuration."""
        return self._config

    async def output_at_block(self, number: Any) -> dict[str, Any]:
        """Return a block's output root (OP specs, protocol/proposals).

        It is the hash of the version, the state root, the withdrawals root and the block hash.
        """
        requested = to_int(number, "number")
        try:
            block = await self._engine.block(quantity(requested))
        except (EngineRejected, EngineNoResponse) as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        if block is None:
            raise RpcError(SERVER_ERROR, f"failed to get L2 block ref with sync status: block {requested} not found")
        try:
            reference = block_ref_from_json(block, self._core.config.genesis)
            state_root = to_bytes(block.get("stateRoot"), 32, "stateRoot")
            withdrawals_root = to_bytes(block.get("withdrawalsRoot"), 32, "withdrawalsRoot")
        except WireError as error:
            raise RpcError(SERVER_ERROR, f"block {requested}: {error}") from None
        output = keccak256(OUTPUT_VERSION + state_root + withdrawals_root + reference.hash)
        return {
            "version": data(OUTPUT_VERSION),
            "outputRoot": data(output),
            "blockRef": reference.to_json(),
            "withdrawalStorageRoot": data(withdrawals_root),
            "stateRoot": data(state_root),
            "syncStatus": await self.sync_status(),
        }

    async def version(self) -> str:
        """Return the package version."""
        return f"v{package_version()}"

    async def p2p_self(self) -> dict[str, Any]:
        """Return this node's name and RPC address. There is no real libp2p host."""
        settings = self._settings
        address = f"http://{settings.host}:{settings.rpc_port}"
        return {"peerID": settings.name, "nodeID": settings.name, "addresses": [address]}

    async def peer_stats(self) -> dict[str, Any]:
        """Return the number of live peer op-nodes. Topic counts are 0 because the conductors distribute blocks."""
        topics = {f"blocksTopic{suffix}": 0 for suffix in ("", "V2", "V3", "V4")}
        return {
            "connected": self._status()["peers"],
            "table": 0,
            **topics,
            "banned": 0,
            "known": self._status()["known_peers"],
        }

    async def inject_deposit(self, deposit: Any) -> dict[str, Any]:
        """Add a user deposit {from, to?, mint?, value?, gas?, data?} to a simulated L1 block a few seconds ahead."""
        try:
            requested = deposit_from_json(deposit)
            if self._core.config.genesis_number:
                await self._prefetch_fork_state(requested)
            return await self._deposits.inject(requested)
        except DepositRejected as error:
            raise RpcError(SERVER_ERROR, str(error)) from None

    async def _prefetch_fork_state(self, deposit: UserDeposit) -> None:
        """On a forked chain, force the state that a deposit touches into the next block, ahead of the deposit."""
        try:
            parts = await self._engine.parts_for([data(encode_user_deposit(deposit, bytes(32), 0))])
        except (EngineRejected, EngineNoResponse) as error:
            raise RpcError(SERVER_ERROR, str(error)) from None
        if parts:
            await self.force_deposits(parts)
            await self._deposits.force_on_peers(parts)

    async def place_deposit(self, obj: Any) -> bool:
        """Store a deposit sent by a peer and return whether it was new."""
        try:
            return await self._deposits.add_from_peer(obj)
        except DepositRejected as error:
            raise RpcError(SERVER_ERROR, str(error)) from None

    async def force_deposits(self, transactions: Any, seal_request: Any = None) -> None:
        """Queue these raw deposit transactions for the next block, which a seal request can give a timestamp."""
        if not isinstance(transactions, list):
            raise WireError("expected an array of raw transactions")
        request = None if seal_request is None else self._parse_seal_request(seal_request)
        response = await self._driver.force_deposits(tuple(map(to_bytes, transactions)), request)
        if response.error:
            raise RpcError(SERVER_ERROR, response.error)

    async def forced_deposits(self) -> list[str]:
        """Return the raw deposits that are queued for the next block."""
        return [data(raw) for raw in self._core.driver.forced.for_next_block()]

    async def request_seal(self, request: Any) -> dict[str, Any] | None:
        """Seal a development chain's blocks up to a height or a time. The leader returns its head once it is there."""
        head = await self._driver.request_seal(self._parse_seal_request(request))
        return None if head is None else head.id.to_json()

    def _parse_seal_request(self, request: Any) -> SealRequest:
        if not isinstance(self._core.driver.clock, DevClock):
            raise RpcError(SERVER_ERROR, "only a development chain seals blocks on demand: flashblocks up --dev")
        return SealRequest.from_json(request)

    async def deposits(self, number: Any) -> list[dict[str, Any]]:
        """Return the deposits of L1 block `number` and later."""
        return self._deposits.list_from_block(to_int(number, "number"))

    async def status(self) -> dict[str, Any]:
        """Return the status shown by `flashblocks status`."""
        return self._status()

    async def story(self) -> list[str]:
        """Return the core's recent events and actions, as the lines of a file that `flashblocks incident` saves."""
        return await story_lines(self._core.story)


def _l1_ref(block: L1Block) -> dict[str, Any]:
    return {
        "hash": data(block.hash),
        "number": block.number,
        "parentHash": data(block.parent_hash),
        "timestamp": block.timestamp,
    }
