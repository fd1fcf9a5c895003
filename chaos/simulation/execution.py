"""A simulated execution client (fallback EL or builder) that mirrors `flashblocks.execution` on the fake EVM.

Followed flashblocks are held in memory. Blocks and the canonical head are on the simulated disk and survive a crash.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from hashlib import sha256

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.simulation.blocks import (
    GENESIS_STATE,
    Block,
    Header,
    InvalidTransaction,
    State,
    assemble_envelope,
    build_flashblock,
    decode_cached,
    encode_flashblock,
    execute,
    header_from_attributes,
    header_from_base,
    sender_and_nonce,
)
from flashblocks.chaos.simulation.consensus import GENESIS_HASH
from flashblocks.chaos.simulation.engine_port import ENGINE_PORT, EnginePort
from flashblocks.chaos.simulation.kernel import Process
from flashblocks.chaos.simulation.network import Network
from flashblocks.rollup_boost.events import ApplyStatus
from flashblocks.wire.engine import INVALID_PAYLOAD_ATTRIBUTES, UNKNOWN_PAYLOAD, Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.frames import FlashblockFrame
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.payload_id import payload_id

TRANSACTIONS_PER_FLASHBLOCK_MAX = 4
TRANSACTIONS_PER_BLOCK_MAX = 6
FOLLOWED_MAX = 32
BUILDS_MAX = 4
BACKFILL_WALK_MAX = 64
BACKFILL_RETRY_S = 0.5
BACKFILL_RETRIES_MAX = 20
PEER_CALL_S_MAX = 0.5

ZERO_HASH = bytes(32)


@dataclass(slots=True)
class ChainDisk:
    """The simulated chain store: every executed block, and the head that forkchoice selected."""

    blocks: dict[bytes, Block] = field(default_factory=dict)
    canonical: dict[int, bytes] = field(default_factory=dict)
    head: bytes = GENESIS_HASH

    def with_genesis(self, genesis_time: int) -> ChainDisk:
        """Initialise the store with the genesis block and return the store."""
        genesis = Block(0, GENESIS_HASH, ZERO_HASH, genesis_time, GENESIS_STATE, None)
        self.blocks[GENESIS_HASH] = genesis
        self.canonical[0] = GENESIS_HASH
        return self


@dataclass(slots=True)
class ExecutedFlashblock:
    """An executed flashblock with its post-state and whether it is committed."""

    flashblock: Flashblock
    state: State
    committed: bool


@dataclass(slots=True)
class FollowedBlock:
    """An open block whose flashblocks have been executed from index 0 up to the latest."""

    payload_id: bytes
    header: Header
    parent: State
    steps: list[ExecutedFlashblock] = field(default_factory=list)

    @property
    def state(self) -> State:
        """The state after the latest executed flashblock."""
        return self.steps[-1].state if self.steps else self.parent

    @property
    def transactions(self) -> int:
        """The number of transactions executed so far."""
        return sum(len(step.flashblock.diff.transactions) for step in self.steps)


class ValidationResult(tuple[ApplyStatus, int, str]):
    """(status, expected index, error), as the Engine port returns it for an applied flashblock."""


class TransactionPool:
    """Pending transactions in arrival order."""

    def __init__(self) -> None:
        self._waiting: dict[tuple[int, int], bytes] = {}

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, raw: bytes) -> None:
        """Add a transaction unless the pool already has one with the same sender and nonce."""
        self._waiting.setdefault(sender_and_nonce(raw), raw)

    def best(self, state: State, count: int) -> list[bytes]:
        """Return up to `count` transactions that are executable in order on `state`."""
        chosen: list[bytes] = []
        expected = dict(state.nonces)
        for (sender, nonce), raw in self._waiting.items():
            if len(chosen) == count:
                break
            if expected.get(sender, 0) == nonce:
                expected[sender] = nonce + 1
                chosen.append(raw)
        return chosen

    def prune(self, state: State) -> None:
        """Remove transactions whose nonce is already used in `state`."""
        for key in [key for key in self._waiting if key[1] < state.nonces.get(key[0], 0)]:
            del self._waiting[key]


class SimulatedExecutionClient:
    """Base class of both simulated execution clients: chain, flashblock follower, pool, backfill and RPC methods."""

    outdated = False
    """Whether this client missed a network upgrade and therefore computes different state roots from the others."""

    def __init__(self, network: Network, process: Process, disk: ChainDisk, peers: list[str]) -> None:
        self.network = network
        self.process = process
        self.disk = disk
        self.pool = TransactionPool()
        self.followed: dict[bytes, FollowedBlock] = {}
        self._peers = peers
        self._target: bytes | None = None
        self._wanted_head: bytes | None = None
        self._wake = asyncio.Event()

    def start(self) -> None:
        """Start the backfill task and serve the Engine API."""
        self.process.spawn(self._backfill())
        self.process.ports[ENGINE_PORT] = EnginePort(self)

    @property
    def head(self) -> Block:
        """The canonical head block."""
        return self.disk.blocks[self.disk.head]

    def execute(self, state: State, transactions: Sequence[bytes]) -> State:
        """Return the post-state of the transactions under this client's rules. Raises InvalidTransaction."""
        found = execute(state, transactions)
        return found._replace(root=sha256(found.root).digest()) if self.outdated else found

    # Hooks for payload building

    def begin_payload(self, identifier: bytes, parent: Block, attributes: PayloadAttributes) -> None:
        """Start building a payload in response to a forkchoice update with attributes."""
        raise NotImplementedError

    def on_applied(self, flashblock: Flashblock) -> None:
        """Handle a flashblock that was received and executed, rather than built locally."""

    def on_head(self) -> None:
        """Handle a change of the canonical head."""

    # Engine API

    def forkchoice(self, head: bytes, attributes: PayloadAttributes | None = None) -> tuple[str, bytes | None]:
        """Handle engine_forkchoiceUpdated and return (status, payload id)."""
        if not self.commit_followed_block(head):
            self._request_backfill(head, make_head=True)
            return "SYNCING", None
        self.set_head(head)
        if self._target == head:
            self._target = None
        self._wanted_head = None
        if attributes is None:
            return "VALID", None
        if attributes.timestamp < self.head.timestamp + (not attributes.is_single_flashblock):
            raise RpcError(INVALID_PAYLOAD_ATTRIBUTES, "Invalid payload attributes")
        name = payload_id(head, attributes)
        self.begin_payload(name, self.head, attributes)
        return "VALID", name

    def new_payload(self, envelope: Envelope) -> str:
        """Handle engine_newPayload and return the status."""
        return self.import_block(envelope)

    def apply_flashblock(self, frame: FlashblockFrame) -> ValidationResult:
        """Execute and validate one flashblock, starting a backfill if its parent is unknown."""
        flashblock = decode_cached(frame.body)
        result = self.apply(flashblock, committed=frame.epoch > 0)
        if result[0] in (ApplyStatus.VALID, ApplyStatus.DUPLICATE):
            self.on_applied(flashblock)
        elif result[0] is ApplyStatus.UNKNOWN_PARENT and flashblock.base is not None:
            self._request_backfill(flashblock.base.parent_hash, make_head=False)
        return result

    # RPC

    def latest(self) -> Block:
        """Return the head block, like eth_getBlockByNumber("latest")."""
        return self.head

    def block(self, name: bytes | int) -> Block:
        """Return a block by hash or canonical number, like debug_getRawBlock. Raises RpcError if it is unknown."""
        block_hash = self.disk.canonical.get(name) if isinstance(name, int) else name
        found = self.disk.blocks.get(block_hash) if block_hash is not None else None
        if found is None:
            raise RpcError(SERVER_ERROR, "not found")
        return found

    def submit(self, raw: bytes) -> None:
        """Add a transaction to the pool unless its nonce is used, like eth_sendRawTransaction."""
        sender, nonce = sender_and_nonce(raw)
        if nonce >= self.head.state.nonces.get(sender, 0):
            self.pool.add(raw)

    # Flashblock following, with the same validation results as the real execution client

    def apply(self, flashblock: Flashblock, *, committed: bool) -> ValidationResult:
        """Execute and validate a flashblock like `FlashblockExecutor.apply`.

        A committed one replaces an uncommitted one.
        """
        followed = self.followed.get(flashblock.payload_id)
        last = len(followed.steps) - 1 if followed is not None else -1
        if flashblock.index > last + 1:
            return ValidationResult((ApplyStatus.GAP, last + 1, ""))
        if followed is not None and flashblock.index <= last:
            known = followed.steps[flashblock.index]
            if known.flashblock == flashblock:
                known.committed = known.committed or committed
                return ValidationResult((ApplyStatus.DUPLICATE, last + 1, ""))
            if known.committed:
                return ValidationResult(
                    (ApplyStatus.INVALID, last + 1, f"index {flashblock.index} differs from the committed flashblock")
                )
        if flashblock.index == 0:
            assert flashblock.base is not None
            parent = self.state_of(flashblock.base.parent_hash)
            if parent is None:
                return ValidationResult((ApplyStatus.UNKNOWN_PARENT, 0, ""))
            followed = FollowedBlock(flashblock.payload_id, header_from_base(flashblock.base), parent)
        assert followed is not None
        before = followed.steps[flashblock.index - 1].state if flashblock.index else followed.parent
        try:
            state = self.execute(before, flashblock.diff.transactions)
        except InvalidTransaction as error:
            return ValidationResult((ApplyStatus.INVALID, last + 1, str(error)))
        if (state.root, followed.header.block_hash(state)) != (flashblock.diff.state_root, flashblock.diff.block_hash):
            return ValidationResult(
                (ApplyStatus.INVALID, last + 1, "the claimed roots differ from the execution result")
            )
        self.store_flashblock(followed, ExecutedFlashblock(flashblock, state, committed))
        return ValidationResult((ApplyStatus.VALID, flashblock.index + 1, ""))

    def store_flashblock(self, followed: FollowedBlock, step: ExecutedFlashblock) -> None:
        """Store an executed flashblock at its index, discarding any at that index or later."""
        del followed.steps[step.flashblock.index :]
        followed.steps.append(step)
        self.followed[followed.payload_id] = followed
        while len(self.followed) > FOLLOWED_MAX:
            del self.followed[next(iter(self.followed))]

    def state_of(self, block_hash: bytes) -> State | None:
        """Return the post-state of a stored block or followed flashblock with this hash, or None if it is unknown."""
        block = self.disk.blocks.get(block_hash)
        if block is not None:
            return block.state
        found = self._find(block_hash)
        return None if found is None else found[0].steps[found[1]].state

    def _find(self, block_hash: bytes) -> tuple[FollowedBlock, int] | None:
        for followed in self.followed.values():
            for index in range(len(followed.steps) - 1, -1, -1):
                if followed.steps[index].flashblock.diff.block_hash == block_hash:
                    return followed, index
        return None

    def commit_followed_block(self, block_hash: bytes) -> bool:
        """Store a followed block in the chain, its ancestors first. Return whether the chain now has the block."""
        if block_hash in self.disk.blocks:
            return True
        found = self._find(block_hash)
        if found is None:
            return False
        followed, index = found
        if not self.commit_followed_block(followed.header.parent_hash):
            return False
        envelope = assemble_envelope([step.flashblock for step in followed.steps[: index + 1]])
        self._insert(envelope, followed.steps[index].state)
        return True

    def import_block(self, envelope: Envelope) -> str:
        """Execute and store a complete block. Return VALID, INVALID or SYNCING."""
        payload = envelope.payload
        self.commit_followed_block(payload.parent_hash)
        if self.commit_followed_block(payload.block_hash):
            return "VALID"
        parent = self.disk.blocks.get(payload.parent_hash)
        if parent is None:
            self._request_backfill(payload.parent_hash, make_head=False)
            return "SYNCING"
        header = Header(
            payload.block_number,
            payload.parent_hash,
            payload.timestamp,
            payload.prev_randao,
            payload.fee_recipient,
            payload.gas_limit,
            payload.extra_data,
            envelope.parent_beacon_block_root,
        )
        try:
            state = self.execute(parent.state, payload.transactions)
        except InvalidTransaction:
            return "INVALID"
        if header.block_hash(state) != payload.block_hash:
            return "INVALID"
        self._insert(envelope, state)
        return "VALID"

    def _insert(self, envelope: Envelope, state: State) -> None:
        payload = envelope.payload
        self.disk.blocks[payload.block_hash] = Block(
            payload.block_number, payload.block_hash, payload.parent_hash, payload.timestamp, state, envelope
        )

    def set_head(self, head: bytes) -> None:
        """Make a stored block the canonical head."""
        disk = self.disk
        block = self.disk.blocks[head]
        if disk.head == head:
            return
        for number in range(block.number + 1, disk.blocks[disk.head].number + 1):
            disk.canonical.pop(number, None)
        disk.head = head
        step = block
        while disk.canonical.get(step.number) != step.hash:
            disk.canonical[step.number] = step.hash
            step = disk.blocks[step.parent_hash]
        self.pool.prune(block.state)
        for gone in [each.payload_id for each in self.followed.values() if each.header.number < block.number]:
            del self.followed[gone]
        self.on_head()

    # Backfill from peers, like the real execution client's but without batching

    def _request_backfill(self, block_hash: bytes, *, make_head: bool) -> None:
        if make_head:
            self._wanted_head = block_hash
        if self._target != block_hash:
            self._target = block_hash
            self._wake.set()

    async def _backfill(self) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            for _ in range(BACKFILL_RETRIES_MAX):
                if self._target is None or await self._backfill_to(self._target):
                    break
                await self._wait_before_retry()
            else:
                self._target = None

    async def _wait_before_retry(self) -> None:
        try:
            async with asyncio.timeout(BACKFILL_RETRY_S):
                await self._wake.wait()
        except TimeoutError:
            pass
        self._wake.clear()

    async def _backfill_to(self, target: bytes) -> bool:
        peer = self._peers[int(self.process.clock.draw() * len(self._peers))]
        missing: list[Block] = []
        wanted = target
        try:
            while self.state_of(wanted) is None and len(missing) < BACKFILL_WALK_MAX:
                block = await self.network.call(self.process, peer, "block", wanted, timeout_s=PEER_CALL_S_MAX)
                missing.append(block)
                wanted = block.parent_hash
        except (RpcRejected, RpcNoResponse):
            return False
        for block in reversed(missing):
            if block.envelope is None or self.import_block(block.envelope) != "VALID":
                return False
        if self._target == target:
            self._target = None
            head = self._wanted_head
            self._wanted_head = None
            if head is not None and head in self.disk.blocks:
                self.set_head(head)
        return True

    def check(self) -> None:
        """Assert the client's invariants."""
        assert self.disk.canonical[self.head.number] == self.disk.head


class SimulatedFallbackEl(SimulatedExecutionClient):
    """A simulated fallback EL, which builds ordinary payloads and takes over flashblock building on request."""

    def __init__(self, network: Network, process: Process, disk: ChainDisk, peers: list[str]) -> None:
        super().__init__(network, process, disk, peers)
        self._builds: dict[bytes, tuple[Block, PayloadAttributes]] = {}
        self._finished: dict[bytes, list[Flashblock]] = {}

    def begin_payload(self, identifier: bytes, parent: Block, attributes: PayloadAttributes) -> None:
        """Register a build. The payload is filled only when it is requested."""
        if identifier in self._finished:
            return
        self._builds[identifier] = (parent, attributes)
        while len(self._builds) > BUILDS_MAX:
            del self._builds[next(iter(self._builds))]

    def get_payload(self, identifier: bytes) -> Envelope:
        """Handle engine_getPayload."""
        return assemble_envelope(self._finish(identifier))

    def payload_as_flashblocks(self, identifier: bytes) -> tuple[tuple[FlashblockFrame, Flashblock], ...]:
        """Return the built payload as one or two flashblocks."""
        flashblocks = self._finish(identifier)
        base = flashblocks[0].base
        assert base is not None
        frames = [encode_flashblock(one, base.parent_hash) for one in flashblocks]
        return tuple((frame, decode_cached(frame.body)) for frame in frames)

    def build_fallback_flashblock(self, identifier: bytes, index: int) -> tuple[FlashblockFrame, Flashblock]:
        """Build the next flashblock in place of the builder, as the real fallback EL does."""
        followed = self.followed.get(identifier)
        expected = 0 if followed is None else len(followed.steps)
        if index != expected:
            raise RpcError(SERVER_ERROR, f"index {index} was requested, but the next index is {expected}")
        if followed is None:
            if identifier not in self._builds:
                raise RpcError(UNKNOWN_PAYLOAD, "Unknown payload")
            parent, attributes = self._builds[identifier]
            followed = FollowedBlock(
                identifier, header_from_attributes(parent.number + 1, parent.hash, attributes), parent.state
            )
            chosen = list(attributes.transactions)
            if attributes.is_single_flashblock:
                chosen += self.pool.best(parent.state, TRANSACTIONS_PER_BLOCK_MAX)
        else:
            chosen = self.pool.best(followed.state, TRANSACTIONS_PER_BLOCK_MAX)
        state = self.execute(followed.state, chosen)
        transaction_count = followed.transactions + len(chosen)
        flashblock = build_flashblock(followed.header, identifier, index, state, transaction_count, chosen)
        frame = encode_flashblock(flashblock, followed.header.parent_hash)
        self.store_flashblock(followed, ExecutedFlashblock(decode_cached(frame.body), state, committed=False))
        return frame, decode_cached(frame.body)

    def _finish(self, identifier: bytes) -> list[Flashblock]:
        flashblocks = self._finished.get(identifier)
        if flashblocks is not None:
            return flashblocks
        build = self._builds.pop(identifier, None)
        if build is None:
            raise RpcError(UNKNOWN_PAYLOAD, "Unknown payload")
        parent, attributes = build
        header = header_from_attributes(parent.number + 1, parent.hash, attributes)
        state = self.execute(parent.state, attributes.transactions)
        forced = len(attributes.transactions)
        flashblocks = [build_flashblock(header, identifier, 0, state, forced, attributes.transactions)]
        chosen = [] if attributes.no_tx_pool else self.pool.best(state, TRANSACTIONS_PER_BLOCK_MAX)
        if chosen and attributes.is_single_flashblock:
            state = self.execute(state, chosen)
            transaction_count = forced + len(chosen)
            flashblocks = [
                build_flashblock(header, identifier, 0, state, transaction_count, (*attributes.transactions, *chosen))
            ]
        elif chosen:
            state = self.execute(state, chosen)
            flashblocks.append(build_flashblock(header, identifier, 1, state, forced + len(chosen), chosen))
        self._finished[identifier] = flashblocks
        while len(self._finished) > BUILDS_MAX:
            del self._finished[next(iter(self._finished))]
        return flashblocks
