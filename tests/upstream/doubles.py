"""Test doubles of upstream's op-node, of op-geth and op-reth, and of an L1 that reorganises.

They have upstream's defaults. `test_contract.py` holds them to the behaviour of the real programs.
"""

import asyncio
import contextlib
import math
from functools import partial

from msgspec.structs import replace

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.engine_client import EngineClient, EngineNoResponse, EngineRejected
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.header import Block
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.origin import select_origin
from flashblocks.op_node.references import block_ref_from_json, block_ref_from_payload
from flashblocks.wire.engine import Envelope, ForkchoiceState
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND, SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256
from tests.upstream.stack import RPC_ERRORS

ZERO_HASH = bytes(32)
ZERO_REFERENCE = {"hash": data(ZERO_HASH), "number": 0, "timestamp": 0}
L1_CONFIRMATIONS = 4
SEALING_S = 0.05
SYNCING_BACKOFF_S = 30.0
GOSSIP_AGE_S_MAX = 60.0
LOOP_S = 0.01
IMPORT_S = 0.02
ENGINE_ERRORS = (EngineRejected, EngineNoResponse)


def forkchoice(block_hash):
    return ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH)


async def forward(client, method, *params):
    try:
        return await client.call(method, *params)
    except RpcRejected as error:
        raise RpcError(error.code, error.message, error.data) from None
    except RpcNoResponse as error:
        raise RpcError(SERVER_ERROR, str(error)) from None


class ReorganisingL1(SimulatedL1):
    def __init__(self, genesis_time, block_time_s):
        self._forks = []
        super().__init__(b"upstream", genesis_time, block_time_s)

    def reorganise(self, first):
        """Replace the blocks from number `first` on."""
        self._forks.append(first)
        self._block_cache.clear()
        del self._checkpoints[1:]

    def _child_hash(self, parent_hash, number):
        return keccak256(parent_hash + bytes(number >= first for first in self._forks).strip(b"\0"))


class ExecutionClient:
    """The engine port of op-geth or op-reth, in front of our fallback EL, which executes the blocks."""

    def __init__(self, platform, port, inner_engine_url, inner_rpc_url, kind, apis):
        self._engine = platform.rpc_client(inner_engine_url)
        self._rpc = platform.rpc_client(inner_rpc_url)
        self._is_reth = kind == "op-reth"
        self._namespaces = {"engine", "eth", *({"debug", "miner"} & set(apis))}
        self._server = platform.rpc_server("", port, {}, fallback=self._call)

    async def start(self):
        await self._server.start()

    async def run(self):
        await asyncio.Event().wait()

    async def _call(self, method, params):
        namespace = method.partition("_")[0]
        if namespace not in self._namespaces or (self._is_reth and method == "eth_getBalance"):
            raise RpcError(METHOD_NOT_FOUND, f"the method {method} does not exist/is not available")
        if method == "engine_forkchoiceUpdatedV3":
            return await self._forkchoice_updated(*params)
        if method == "debug_setHead":
            return None if self._is_reth else await self._set_head(params[0])
        return await forward(self._engine if namespace == "engine" else self._rpc, method, *params)

    async def _block(self, name):
        return await forward(self._rpc, "eth_getBlockByNumber", name, False)

    async def _move_head(self, block_hash, attributes=None):
        state = forkchoice(to_bytes(block_hash)).to_json()
        return await forward(self._engine, "engine_forkchoiceUpdatedV3", state, attributes)

    async def _forkchoice_updated(self, state, attributes=None):
        """Build on an ancestor of the head if asked to, but never make it the head."""
        wanted = state["headBlockHash"]
        head = await self._block("latest")
        block = head if head["hash"] == wanted else await forward(self._rpc, "eth_getBlockByHash", wanted, False)
        canonical = None if block in (None, head) else await self._block(block["number"])
        if canonical is None or canonical["hash"] != wanted:
            return await self._move_head(wanted, attributes)
        if attributes is None:
            return {"payloadStatus": {"status": "VALID", "latestValidHash": wanted}, "payloadId": None}
        response = await self._move_head(wanted, attributes)
        await self._move_head(head["hash"])
        return response

    async def _set_head(self, number):
        if to_int(number) >= to_int((await self._block("latest"))["number"]):
            raise RpcError(SERVER_ERROR, "not allowed to rewind to a future block")
        await self._move_head((await self._block(number))["hash"])


class OpNode:
    """op-node v1.16.11 with p2p and `--syncmode=consensus-layer`. It derives no block from L1.

    Args:
        peers: The RPC URL of each other op-node, and that of its execution client.
    """

    def __init__(self, platform, port, config, l1, engine_url, conductor_url, peers, options):
        self._now = platform.schedule_time
        self._config = config
        self._l1 = l1
        self._engine_rpc = platform.rpc_client(engine_url)
        self._engine = EngineClient(self._engine_rpc)
        self._conductor = platform.rpc_client(conductor_url, timeout_s=1.0) if conductor_url else None
        self._peers = [tuple(map(platform.rpc_client, urls)) for urls in peers]
        self._reset_s = options.reset_s
        self._head = self._l1_head = self._sealed_hash = self._payload_id = None
        self._must_reset = True
        self._is_active = self._is_overridden = self._is_recovering = False
        self._queue = {}
        self._importing = asyncio.Lock()
        self._next_action_at = self._gap_check_at = 0.0
        methods = {name: getattr(self, name) for name in dir(self) if name.startswith(("admin_", "optimism_", "opp2p"))}
        if not options.has_admin_api:
            methods = {name: each for name, each in methods.items() if not name.startswith("admin_")}
        self._server = platform.rpc_server("", port, methods)
        self.resets_requested = 0

    async def start(self):
        await self._server.start()

    async def optimism_syncStatus(self):
        if self._head is None:
            return dict.fromkeys(("unsafe_l2", "safe_l2", "finalized_l2"), ZERO_REFERENCE)
        genesis = self._config.genesis.to_json()
        return {"unsafe_l2": self._head.to_json(), "safe_l2": genesis, "finalized_l2": genesis}

    async def optimism_rollupConfig(self):
        return self._config.to_json()

    async def optimism_outputAtBlock(self, number):
        if to_int(number) > self._config.genesis_number:  # not finalized
            self._on_event()

    async def opp2p_peerStats(self):
        return {"connected": len(self._peers)}

    async def admin_sequencerActive(self):
        return self._is_active

    async def admin_conductorEnabled(self):
        return self._conductor is not None

    async def admin_overrideLeader(self):
        self._is_overridden = True

    async def admin_setRecoverMode(self, mode):
        self._is_recovering = mode

    async def admin_resetDerivationPipeline(self):
        self.resets_requested += 1
        self._must_reset = True  # carried out at the next L1 block

    async def admin_postUnsafePayload(self, posted):
        envelope = Envelope.from_json(posted)
        async with self._importing:
            self._queue[envelope.payload.block_hash] = envelope
        self._on_event()

    async def admin_startSequencer(self, block_hash):
        if not await self._leads():
            raise RpcError(SERVER_ERROR, "sequencer is not the leader, aborting")
        if self._is_active:
            raise RpcError(SERVER_ERROR, "sequencer already running")
        if self._head is None:
            raise RpcError(SERVER_ERROR, "no prestate, cannot determine if sequencer start is safe")
        if block_hash != data(self._head.hash):
            raise RpcError(SERVER_ERROR, f"block hash does not match: head {data(self._head.hash)}")
        self._is_active = True
        self._payload_id = None
        self._next_action_at = math.inf  # until the next event

    def _on_event(self):
        if self._next_action_at == math.inf:
            self._next_action_at = self._now()

    async def admin_stopSequencer(self):
        if not self._is_active:
            raise RpcError(SERVER_ERROR, "sequencer not running")
        while (head := self._head) is not None and head.hash != self._sealed_hash and await self._leads():
            while self._head is head:  # noqa: ASYNC110
                await asyncio.sleep(LOOP_S)
        self._is_active = False
        return data(ZERO_HASH if self._head is None else self._head.hash)

    async def _leads(self):
        return self._conductor is None or self._is_overridden or await forward(self._conductor, "conductor_leader")

    async def run(self):
        """Do one thing at a time, as op-node's event loop does."""
        async with asyncio.TaskGroup() as self._tasks:
            while True:
                try:
                    await self._follow_l1()
                    await self._import_queue()
                    await self._fill_gap()
                    if self._is_active and self._now() >= self._next_action_at:
                        await (self._start_build() if self._payload_id is None else self._seal())
                except (*ENGINE_ERRORS, *RPC_ERRORS):
                    self._next_action_at = self._now() + 1
                await asyncio.sleep(LOOP_S)

    def _is_canonical(self, l1_block):
        return self._l1.block(l1_block.number).hash == l1_block.hash

    async def _follow_l1(self):
        previous, self._l1_head = self._l1_head, self._l1.head(self._now())
        if previous != self._l1_head or self._now() >= self._gap_check_at:
            self._on_event()
        if self._head is None or (previous != self._l1_head and (self._must_reset or not self._is_canonical(previous))):
            await self._reset()

    async def _reset(self):
        """Start from the engine's latest block, and walk back to one whose L1 origin is canonical."""
        self._head = self._payload_id = None
        await asyncio.sleep(self._reset_s)
        head = block_ref_from_json(await self._engine.block("latest"), self._config.genesis)
        while not self._is_canonical(head.l1_origin):
            head = block_ref_from_json(await self._engine.block(quantity(head.number - 1)), self._config.genesis)
        await self._engine.set_head(forkchoice(head.hash))
        self._set_head(head)
        self._must_reset = False
        self._next_action_at = self._now() + self._config.block_time_s

    def _set_head(self, head):
        self._head = head
        self._payload_id = None
        self._next_action_at = head.timestamp
        self._gap_check_at = self._now() + 2 * self._config.block_time_s

    async def _insert(self, envelope):
        async with self._importing:
            await asyncio.sleep(IMPORT_S)
            await self._engine.new_payload(envelope)
            await self._engine.set_head(forkchoice(envelope.payload.block_hash))
            self._set_head(block_ref_from_payload(envelope.payload))

    async def _import_queue(self):
        """Import what extends the head, whatever its L1 origin. Other blocks up to the next height are dropped."""
        for envelope in sorted(self._queue.values(), key=lambda each: each.payload.block_number):
            if envelope.payload.block_number > self._head.number + 1:
                return
            del self._queue[envelope.payload.block_hash]
            if envelope.payload.parent_hash == self._head.hash:
                await self._insert(envelope)

    async def _fill_gap(self):
        """Ask the peers for missing blocks after two block times without a new head and without a pending reset."""
        is_due = self._now() >= self._gap_check_at
        if is_due or self._must_reset:
            self._gap_check_at = self._now() + 2 * self._config.block_time_s
        if is_due and not self._must_reset and self._queue:
            end = min(each.payload.block_number for each in self._queue.values())
            for _, client in self._peers:
                with contextlib.suppress(*RPC_ERRORS):
                    for number in range(self._head.number + 1, end):
                        block = Block.from_rlp(to_bytes(await client.call("debug_getRawBlock", quantity(number))))
                        self._queue[block.hash] = envelope_from_block(block)
                    return

    async def _start_build(self):
        if not self._is_canonical(self._head.l1_origin):
            await self._reset()
            return
        confirmed = max(0, self._l1_head.number - L1_CONFIRMATIONS)
        origin = select_origin(self._config, self._l1, self._head, self._now(), synced_number=confirmed)
        attributes = next_attributes(self._config, self._l1, self._head, origin)
        attributes = replace(attributes, no_tx_pool=attributes.no_tx_pool or self._is_recovering)
        try:
            self._payload_id = await self._engine.start_build(forkchoice(self._head.hash), attributes)
        except EngineRejected as error:
            self._next_action_at = self._now() + (SYNCING_BACKOFF_S if error.syncing else 1)
        else:
            self._next_action_at = attributes.timestamp - SEALING_S

    async def _seal(self):
        try:
            envelope = await self._engine.get_payload(self._payload_id)
        except ENGINE_ERRORS:
            self._payload_id = None
            self._next_action_at = self._now() + self._config.block_time_s
            return
        if self._conductor is not None and not self._is_overridden:
            commit = partial(self._conductor.call, "conductor_commitUnsafePayload", envelope.to_json())
            deadline = self._now() + 1
            try:
                await commit()
            except RPC_ERRORS:
                await asyncio.sleep(0.05)
                await commit(timeout_s=max(deadline - self._now(), 0.001))
        self._sealed_hash = envelope.payload.block_hash
        if self._now() - envelope.payload.timestamp <= GOSSIP_AGE_S_MAX:
            for op_node, _ in self._peers:
                self._tasks.create_task(self._gossip(op_node, envelope))
        await self._insert(envelope)

    @staticmethod
    async def _gossip(op_node, envelope):
        with contextlib.suppress(*RPC_ERRORS):
            await op_node.call("admin_postUnsafePayload", envelope.to_json())
