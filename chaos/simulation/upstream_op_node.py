"""A stand-in for upstream's op-node with p2p and `--syncmode=consensus-layer`, and an L1 that reorganises.

It has upstream's defaults, and `tests/upstream/test_contract.py` compares it with the real program. It derives only the
blocks that a test puts on L1, and L1 finalizes none. It stands for v1.16.11, or for v1.19.1 without `has_req_resp`.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from flashblocks.actors.component.fault_points import BEFORE_INSERT, BEFORE_SEAL
from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.actors.links.platform import Platform
from flashblocks.chaos.simulation.upstream_client import ZERO_HASH, UpstreamPrograms, body_bytes, forkchoice
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.header import Block
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.references import BlockId, L2BlockRef, block_ref_from_json, block_ref_from_payload
from flashblocks.op_node.rollup import RollupConfig
from flashblocks.wire.engine import Envelope, ForkchoiceState
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

ZERO_REFERENCE: Final = {"hash": data(ZERO_HASH), "number": 0, "timestamp": 0}
L1_CONFIRMATIONS: Final = 4
SEALING_S: Final = 0.05
COMMIT_S_MAX: Final = 1.0
COMMIT_RETRY_S: Final = 0.05
BACKOFF_S: Final = 1.0
SYNCING_BACKOFF_S: Final = 30.0
GOSSIP_AGE_S_MAX: Final = 60.0
REQUEST_BYTES_MAX: Final = 5 * 1024 * 1024
GOSSIP_METHOD: Final = "p2p_gossip"
"""Stands in for the peer-to-peer network, whose limit of 10 MiB is for the binary encoding."""
QUEUED_BLOCKS_MAX: Final = 4096
"""Upstream's limit is 500 MiB."""
LOOP_S: Final = 0.01
IMPORT_S: Final = 0.02
RPC_ERRORS: Final = (RpcRejected, RpcNoResponse)
ENGINE_ERRORS: Final = (EngineRejected, EngineNoResponse)


class ReorganisingL1(SimulatedL1):
    """An L1 client's view of a chain whose blocks can be replaced. It sees everything `late_s` seconds late."""

    def __init__(self, genesis_time: int, block_time_s: int, late_s: float = 0.0) -> None:
        self.late_s = late_s
        self.batches: list[Envelope] = []
        """The blocks that op-batcher has sent, oldest first."""
        self._forks: list[int] = []
        super().__init__(b"upstream", genesis_time, block_time_s, late_s=late_s)

    def reorganise(self, first: int) -> None:
        """Replace the blocks from number `first` on."""
        self._forks.append(first)
        self._block_cache.clear()
        del self._checkpoints[1:]

    def _child_hash(self, parent_hash: bytes, number: int) -> bytes:
        return keccak256(parent_hash + bytes(number >= first for first in self._forks).strip(b"\0"))


@dataclass(slots=True)
class Reset:
    """A reset, from its request to its end, on the event loop's clock."""

    began_at: float
    is_for_orphaned_head: bool = False
    """Whether the sequencer was to build on an orphaned L1 origin."""
    ended_at: float = math.inf


class OpNodeAddresses(NamedTuple):
    """An op-node's own port and the URLs that it calls. A verifier has no conductor."""

    port: int
    engine_url: str
    conductor_url: str | None
    peer_urls: Sequence[str]
    """The other op-nodes, to which it gossips."""
    peer_client_urls: Sequence[str]
    """Their execution clients, which serve the blocks that it or its own client asks for."""


class UpstreamOpNode:
    """One process.

    Attributes:
        head: The unsafe head, or None at the start and during a reset.
        resets_requested: The number of calls of `admin_resetDerivationPipeline`.
        resets: Each reset so far, including one that is only requested.
    """

    def __init__(
        self,
        programs: UpstreamPrograms,
        addresses: OpNodeAddresses,
        config: RollupConfig,
        l1: SimulatedL1,
        platform: Platform,
    ) -> None:
        self.head: L2BlockRef | None = None
        self.resets_requested = 0
        self.resets: list[Reset] = []
        self._now = platform.schedule_time
        self._reach_fault_point = platform.fault_point
        self._config = config
        self._l1 = l1
        self._follows_source = programs.follows_source
        self._has_req_resp = programs.has_req_resp
        self._reset_s = programs.reset_s
        self._safe_lag_max = programs.safe_lag_max
        self._engine = EngineClient(platform.rpc_client(addresses.engine_url))
        url = addresses.conductor_url
        self._conductor = None if url is None else platform.rpc_client(url, timeout_s=COMMIT_S_MAX)
        self._peers = [platform.rpc_client(each) for each in addresses.peer_urls]
        self._peer_clients = [platform.rpc_client(each) for each in addresses.peer_client_urls]
        self._tasks = Tasks()
        self._l1_head = l1.head(self._now())
        self._safe: L2BlockRef | None = None
        self._finalized: L2BlockRef | None = None
        self._sealed_hash = b""
        self._uninserted: Envelope | None = None
        """The sealed payload, until the sequencer itself has inserted it. Upstream calls that its async gossiper."""
        self._has_next_action = True
        self._is_stalled = False
        self._starts = 0
        """A start makes the sequencer discard the result of the engine call that is in progress."""
        self._payload_id: bytes | None = None
        self._must_reset = True
        self._is_active = self._is_overridden = self._is_recovering = False
        self._queue: dict[bytes, Envelope] = {}
        self._has_import_failed = False
        """Whether the queue waits for another block or a new head before its first block is tried again."""
        self._importing = asyncio.Lock()
        self._next_action_at = self._gap_check_at = 0.0
        methods: dict[str, Any] = {
            "optimism_syncStatus": self._sync_status,
            "optimism_rollupConfig": partial(_constant, config.to_json()),
            "optimism_outputAtBlock": self._output_at_block,
            "opp2p_peerStats": partial(_constant, {"connected": len(self._peers)}),
            GOSSIP_METHOD: self._receive_payload,
        }
        if programs.has_admin_api:
            methods |= {
                "admin_conductorEnabled": partial(_constant, url is not None),
                "admin_sequencerActive": self._sequencer_active,
                "admin_startSequencer": self._start_sequencer,
                "admin_stopSequencer": self._stop_sequencer,
                "admin_overrideLeader": self._override_leader,
                "admin_setRecoverMode": self._set_recover_mode,
                "admin_resetDerivationPipeline": self._request_reset,
                "admin_postUnsafePayload": self._post_payload,
            }
        unchecked: Any = platform
        self.server = unchecked.rpc_server("", addresses.port, methods)

    async def start(self) -> None:
        """Bind the port."""
        await self.server.start()

    def status(self) -> dict[str, Any]:
        """Return the head's number, as our components do."""
        return {"number": None if self.head is None else self.head.number}

    # RPC methods

    async def _sync_status(self) -> dict[str, Any]:
        if self.head is None:
            return dict.fromkeys(("unsafe_l2", "safe_l2", "finalized_l2"), ZERO_REFERENCE)
        genesis = self._config.genesis.to_json()
        safe = genesis if self._safe is None else self._safe.to_json()
        finalized = genesis if self._finalized is None else self._finalized.to_json()
        return {"unsafe_l2": self.head.to_json(), "safe_l2": safe, "finalized_l2": finalized}

    async def _output_at_block(self, number: str) -> None:
        if to_int(number) > self._config.genesis_number:  # not finalized
            self._on_event()

    async def _sequencer_active(self) -> bool:
        return self._is_active

    async def _override_leader(self) -> None:
        self._is_overridden = True

    async def _set_recover_mode(self, is_on: bool) -> None:
        self._is_recovering = is_on

    async def _request_reset(self) -> None:
        self.resets_requested += 1
        if not self._follows_source:
            self._must_reset = True  # carried out at the next L1 block
            self._unfinished_reset()

    def _unfinished_reset(self) -> Reset:
        if not self.resets or self.resets[-1].ended_at < math.inf:
            self.resets.append(Reset(asyncio.get_running_loop().time()))
        return self.resets[-1]

    async def _post_payload(self, posted: Any) -> None:
        if (size := body_bytes("admin_postUnsafePayload", [posted])) > REQUEST_BYTES_MAX:
            text = f"content length too large ({size}>{REQUEST_BYTES_MAX})"
            raise RpcError(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, text)
        await self._receive_payload(posted)

    async def _receive_payload(self, posted: Any) -> None:
        envelope = Envelope.from_json(posted)
        async with self._importing:
            self._enqueue(envelope)
        self._on_event()

    def _enqueue(self, envelope: Envelope) -> None:
        if len(self._queue) < QUEUED_BLOCKS_MAX and envelope.payload.block_hash not in self._queue:
            self._queue[envelope.payload.block_hash] = envelope
            self._has_import_failed = False

    async def _start_sequencer(self, block_hash: str) -> None:
        if not await self._leads():
            raise RpcError(SERVER_ERROR, "sequencer is not the leader, aborting")
        if self._is_active:
            raise RpcError(SERVER_ERROR, "sequencer already running")
        if self.head is None:
            raise RpcError(SERVER_ERROR, "no prestate, cannot determine if sequencer start is safe")
        if block_hash != data(self.head.hash):
            raise RpcError(SERVER_ERROR, f"block hash does not match: head {data(self.head.hash)}")
        if self._uninserted is not None and self._uninserted.payload.block_hash != self.head.hash:
            self._uninserted = None
        self._is_active = self._has_next_action = True
        self._is_stalled = False
        self._starts += 1
        self._payload_id = None
        self._next_action_at = math.inf  # until the next event

    async def _stop_sequencer(self) -> str:
        if not self._is_active:
            raise RpcError(SERVER_ERROR, "sequencer not running")
        while (head := self.head) is not None and head.hash != self._sealed_hash and await self._leads():
            while self.head is head:  # noqa: ASYNC110
                await asyncio.sleep(LOOP_S)
        self._is_active = False
        return data(ZERO_HASH if self.head is None else self.head.hash)

    async def _leads(self) -> bool:
        return self._conductor is None or self._is_overridden or bool(await self._conductor.call("conductor_leader"))

    def _on_event(self) -> None:
        if self._next_action_at == math.inf:
            self._next_action_at = self._now()

    # The event loop

    async def run(self) -> None:
        """Do one thing at a time, as op-node's event loop does."""
        while True:
            try:
                await self._follow_l1()
                await self._derive()
                await self._import_queue()
                await self._fill_gap()
                is_due = self._has_next_action and self._now() >= self._next_action_at
                if self._is_active and is_due and not self._is_stalled:
                    await self._sequence()
            except (*ENGINE_ERRORS, *RPC_ERRORS):
                self._has_next_action = True
                self._next_action_at = self._now() + BACKOFF_S
            await asyncio.sleep(LOOP_S)

    @property
    def _known_head(self) -> L2BlockRef:
        assert self.head is not None, "the loop does nothing else until a reset has succeeded"
        return self.head

    def _is_canonical(self, l1_block: BlockId) -> bool:
        return self._l1.block(l1_block.number).hash == l1_block.hash

    async def _follow_l1(self) -> None:
        previous, self._l1_head = self._l1_head, self._l1.head(self._now())
        has_moved = previous != self._l1_head
        if has_moved or self._now() >= self._gap_check_at:
            self._on_event()
        steps_pipeline = has_moved and not self._follows_source
        if self.head is None or (steps_pipeline and (self._must_reset or not self._is_canonical(previous.id))):
            await self._reset()

    async def _reset(self) -> None:
        """Start from the engine's latest block, and walk back to one whose L1 origin is canonical."""
        self.head = self._safe = self._payload_id = None
        reset = self._unfinished_reset()
        await asyncio.sleep(self._reset_s)
        self._l1_head = self._l1.head(self._now())  # derivation starts anew, so earlier reorgs cause no second reset
        head = await self._read_block("latest")
        if await self._is_below_safe_block(head):  # op-node assumes that an operator has rewound the engine
            self._finalized = head
        while not self._is_canonical(head.l1_origin):
            head = await self._read_block(quantity(head.number - 1))
        await self._engine.set_head(forkchoice(head.hash))
        self._set_head(head)
        self._must_reset = False
        reset.ended_at = asyncio.get_running_loop().time()
        self._next_action_at = self._now() + self._config.block_time_s

    async def _is_below_safe_block(self, head: L2BlockRef) -> bool:
        with suppress(EngineRejected):  # no block has the label
            return head.number < (await self._read_block("safe")).number
        return False

    async def _read_block(self, name: str) -> L2BlockRef:
        block = await self._engine.block(name)
        if block is None:
            raise EngineRejected(f"block {name} was not found")
        return block_ref_from_json(block, self._config.genesis)

    def _set_head(self, head: L2BlockRef) -> None:
        self.head = head
        self._payload_id = None
        self._has_import_failed = False
        self._has_next_action = True
        self._next_action_at = head.timestamp
        self._gap_check_at = self._now() + 2 * self._config.block_time_s
        self._check_safe_lag()

    def _check_safe_lag(self) -> None:
        safe_number = self._config.genesis_number if self._safe is None else self._safe.number
        self._is_stalled = 0 < self._safe_lag_max <= self._known_head.number - safe_number

    async def _insert(self, envelope: Envelope) -> None:
        async with self._importing:
            await asyncio.sleep(IMPORT_S)
            await self._engine.new_payload(envelope)
            await self._engine.set_head(forkchoice(envelope.payload.block_hash))
            self._set_head(block_ref_from_payload(envelope.payload))

    async def _derive(self) -> None:
        """Make the blocks on L1 safe. One that differs from the engine's block replaces the unsafe blocks."""
        for envelope in self._l1.batches if isinstance(self._l1, ReorganisingL1) else ():
            block = block_ref_from_payload(envelope.payload)
            if self._safe is not None and self._safe.number >= block.number:
                continue
            is_new = block.number > self._known_head.number
            if not is_new and await self._engine.block(quantity(block.number)) is None:
                await self._reset()
                return
            if is_new or await self._read_block(quantity(block.number)) != block:
                await self._insert(envelope)
            await self._engine.set_head(ForkchoiceState(self._known_head.hash, block.hash, ZERO_HASH))
            self._safe = block
            self._check_safe_lag()

    async def _import_queue(self) -> None:
        """Import what extends the head, whatever its L1 origin. Other blocks up to the next height are dropped."""
        for envelope in sorted(self._queue.values(), key=lambda each: each.payload.block_number):
            if self._has_import_failed or envelope.payload.block_number > self._known_head.number + 1:
                return
            if envelope.payload.parent_hash == self._known_head.hash:
                try:
                    await self._insert(envelope)
                except ENGINE_ERRORS as error:
                    if not (isinstance(error, EngineRejected) and error.invalid):
                        self._has_import_failed = True
                        raise
            del self._queue[envelope.payload.block_hash]

    async def _fill_gap(self) -> None:
        """Ask for missing blocks after two block times without a new head and without a pending reset."""
        is_due = self._now() >= self._gap_check_at
        if is_due or self._must_reset:
            self._gap_check_at = self._now() + 2 * self._config.block_time_s
        if not is_due or self._must_reset or not self._queue:
            return
        first = min(self._queue.values(), key=lambda each: each.payload.block_number)
        missing = range(self._known_head.number + 1, first.payload.block_number)
        if self._has_req_resp:
            self._tasks.spawn(self._fetch(missing))
        elif missing:
            try:
                await self._insert(first)  # on whichever branch it is
            except ENGINE_ERRORS:
                self._tasks.spawn(self._sync_client(first))

    async def _fetch(self, numbers: range) -> None:
        for client in self._peer_clients:
            with suppress(*RPC_ERRORS):
                for number in numbers:
                    self._enqueue(await _read_payload(client, quantity(number)))
                return

    async def _sync_client(self, target: Envelope) -> None:
        """Do what op-reth does for a head whose ancestors it lacks. The op-node notices at its next check for a gap."""
        for client in self._peer_clients:
            with suppress(*ENGINE_ERRORS, *RPC_ERRORS):
                head = await self._read_block("latest")
                branch = [target]
                while not await self._extends_client_chain(branch[-1]):
                    branch.append(await _read_payload(client, data(branch[-1].payload.parent_hash)))
                for envelope in reversed(branch):
                    await self._engine.new_payload(envelope)
                if await self._read_block("latest") == head:  # a later forkchoice update replaces the target
                    await self._engine.set_head(forkchoice(target.payload.block_hash))
                return

    async def _extends_client_chain(self, envelope: Envelope) -> bool:
        parent = await self._engine.block(quantity(envelope.payload.block_number - 1))
        return parent is not None and parent["hash"] == data(envelope.payload.parent_hash)

    # Sequencing

    async def _sequence(self) -> None:
        if self._uninserted is not None:
            await self._insert_sealed(self._uninserted)
        elif self._payload_id is None:
            await self._start_build()
        else:
            await self._seal(self._payload_id)

    async def _start_build(self) -> None:
        head = self._known_head
        if not self._is_canonical(head.l1_origin):
            self._unfinished_reset().is_for_orphaned_head = True
            await self._reset()
            return
        confirmed = max(0, self._l1_head.number - L1_CONFIRMATIONS)
        origin = select_origin(self._config, self._l1, head, self._now(), synced_number=confirmed)
        attributes = next_attributes(self._config, self._l1, head, origin)
        attributes = replace(attributes, no_tx_pool=attributes.no_tx_pool or self._is_recovering)
        starts = self._starts
        try:
            payload_id = await self._engine.start_build(forkchoice(head.hash), attributes)
        except EngineRejected as error:
            self._next_action_at = self._now() + (SYNCING_BACKOFF_S if error.syncing else BACKOFF_S)
            return
        if starts == self._starts:
            self._payload_id = payload_id
            self._next_action_at = attributes.timestamp - SEALING_S
        else:
            self._next_action_at = self._now() + self._config.block_time_s

    async def _seal(self, payload_id: bytes) -> None:
        version = self._config.payload_version(self._config.next_time_ms(self._known_head) // 1000)
        starts = self._starts
        try:
            envelope = await self._engine.get_payload(payload_id, version=version)
        except ENGINE_ERRORS:
            self._payload_id = None
            self._next_action_at = self._now() + self._config.block_time_s
            return
        if starts != self._starts:
            return
        self._reach_fault_point(BEFORE_SEAL)
        if self._conductor is not None and not self._is_overridden:
            await self._commit(self._conductor, envelope)
        self._sealed_hash = envelope.payload.block_hash
        if self._now() - envelope.payload.timestamp <= GOSSIP_AGE_S_MAX:
            for peer in self._peers:
                self._tasks.spawn(_gossip(peer, envelope))
        self._reach_fault_point(BEFORE_INSERT)
        await self._insert_sealed(envelope)

    async def _insert_sealed(self, envelope: Envelope) -> None:
        """Insert the sequencer's own block. Only a head that advances schedules the next build."""
        self._uninserted, before = envelope, self._known_head
        try:
            await self._insert(envelope)
        except EngineRejected as error:
            self._uninserted = None if error.invalid else envelope
            raise
        self._uninserted = None
        self._has_next_action = self._known_head.number > before.number

    async def _commit(self, conductor: RpcClient, envelope: Envelope) -> None:
        commit = partial(conductor.call, "conductor_commitUnsafePayload", envelope.to_json())
        deadline = self._now() + COMMIT_S_MAX
        try:
            await commit()
        except RPC_ERRORS:
            await asyncio.sleep(COMMIT_RETRY_S)
            await commit(timeout_s=max(deadline - self._now(), 0.001))


async def _constant(result: Any) -> Any:
    return result


async def _read_payload(client: RpcClient, block: str) -> Envelope:
    return envelope_from_block(Block.from_rlp(to_bytes(await client.call("debug_getRawBlock", block))))


async def _gossip(peer: RpcClient, envelope: Envelope) -> None:
    with suppress(*RPC_ERRORS):
        await peer.call(GOSSIP_METHOD, envelope.to_json())
