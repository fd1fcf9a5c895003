"""The fallback EL's payload source: the forced transactions, then the best-paying ones until getPayload is called."""

import asyncio

from flashblocks.actors.execution.engine_api.payload_source import UnknownPayload
from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.fallback_el.fallback_building import (
    build_fallback_flashblock,
    create_flashblock_builder,
    run_long_running,
)
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.builder.flashblock_builder import (
    BuiltFlashblock,
    FlashblockBuilder,
    build_base_flashblock,
    execute_forced,
)
from flashblocks.execution.block.open_block import BuiltBlock, OpenBlock
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.header import Header
from flashblocks.wire.bounded_dict import BoundedDict
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock
from flashblocks.wire.sizes import ENTRY_CONTENT_BYTES_MAX

BUILDS_MAX = 4
FILL_SLICE_S = 0.010  # yield to the event loop after this much work
FILL_PAUSE_S = 0.200  # between scans of the pool
FINAL_FILL_S = 0.030
TRANSACTION_S_MAX = 0.200
BUILD_LIFETIME_S = 20.0
PAYLOAD_BYTES_MAX = ENTRY_CONTENT_BYTES_MAX * 31 // 32
"""A block that is not streamed must fit one Raft entry. There, a length prefix adds at most 3 % to a transaction."""


def _fill_without_yielding(builder: FlashblockBuilder) -> None:
    for _ in builder.fill_for(FINAL_FILL_S, grace_s=FINAL_FILL_S):
        pass


class BlockBuild:
    """One block being filled. Each scan of the pool appends one flashblock, which is never reordered."""

    def __init__(self, live: LiveChain, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Execute the forced transactions. Raises InvalidAttributes if one of them cannot be executed."""
        state = live.chain.state(parent.hash)
        assert state is not None, "a build starts on the head, which has its state"
        hashes = live.chain.ancestor_hashes(parent.hash)
        opened = OpenBlock.start(live.spec, parent, state, attributes, block_hashes=hashes)
        self.base_flashblock = build_base_flashblock(opened, payload_id, attributes.transactions)
        self._flashblocks = [self.base_flashblock.flashblock]
        self._flashblock_builder: FlashblockBuilder | None = None
        self.block = opened.copy()
        self.uses_pool = not attributes.no_tx_pool
        self.task: asyncio.Task[None] | None = None
        self._long_running_lock = asyncio.Lock()
        self._long_running_done = False
        self._live = live
        self._payload_id = payload_id

    async def fill(self) -> None:
        """Add transactions whenever the pool changes, until the chain reaches this height or `BUILD_LIFETIME_S` ends.

        Filling is skipped while the builder's flashblocks for this payload arrive, because this block would go unused.
        """
        pool = self._live.pool
        seen = -1
        deadline_s = self._live.platform.monotonic() + BUILD_LIFETIME_S
        while self._live.platform.monotonic() < deadline_s:
            await asyncio.sleep(FILL_PAUSE_S)
            if self._live.chain.head.number >= self.block.number:
                return
            if self._live.executor.followed_block(self._payload_id) is None and seen != pool.revision:
                revision = pool.revision
                exhausted = False
                builder = self._start_flashblock()
                while not exhausted:
                    now = self._live.platform.monotonic()
                    exhausted = builder.run(now + FILL_SLICE_S, now + TRANSACTION_S_MAX)
                    await asyncio.sleep(0)
                if not builder.packer.included:
                    seen = revision  # otherwise the pool may hold more than one flashblock's worth

    async def run_long_running(self) -> None:
        """Execute a long-running transaction, if there is one, which delays the block by its duration.

        Concurrent calls wait for the same execution. A client that receives flashblocks skips it: its own block is then
        a recovery measure and must not be late, and later flashblocks will include the transaction.
        """
        async with self._long_running_lock:
            if not self._long_running_done:
                self.stop()
                if self._live.pool.long_running_hashes() and not self._live.has_received_flashblocks:
                    await run_long_running(self._start_flashblock())
                self._long_running_done = True

    def stop(self) -> None:
        """Stop filling in the background."""
        if self.task is not None:
            self.task.cancel()
            self.task = None  # its traceback refers to this build, and that cycle would keep the block in memory

    def final_fill(self) -> None:
        """Fill from the pool for one last short period, without yielding, just before the payload is returned."""
        if not self.uses_pool:
            return
        _fill_without_yielding(self._start_flashblock())

    def _start_flashblock(self) -> FlashblockBuilder:
        """Start the next flashblock with a new snapshot of the pool."""
        index = len(self.flashblocks())
        builder = create_flashblock_builder(
            self._live, self._payload_id, index, self.block, block_bytes_max=PAYLOAD_BYTES_MAX
        )
        builder.refresh_transactions()
        self._flashblock_builder = builder
        return builder

    def assembled(self) -> BuiltBlock:
        """Return the block so far."""
        self.flashblocks()  # assembles the latest transactions in a way that attributes a crash to them
        return self.block.assemble()

    def flashblocks(self) -> list[Flashblock]:
        """Return the block so far as flashblocks: index 0 with the forced transactions, then those from the pool."""
        builder = self._flashblock_builder
        self._flashblock_builder = None
        if builder is not None and builder.packer.included:
            self._flashblocks.append(builder.assemble().flashblock)
        return self._flashblocks


class SingleFlashblockBuild:
    """A sub-second block with a single flashblock, executed only on request.

    Five such builds start every second, and normally the builder's blocks are used instead.
    """

    def __init__(self, live: LiveChain, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        state = live.chain.state(parent.hash)
        assert state is not None, "a build starts on the head, which has its state"
        self.uses_pool = True
        self.task = None
        self._live = live
        self._payload_id = payload_id
        self._inputs = parent, state, attributes
        self._long_running_lock = asyncio.Lock()
        self._flashblock_builder: FlashblockBuilder | None = None
        self._built: BuiltFlashblock | None = None

    @property
    def base_flashblock(self) -> FlashblockBuilder:
        """A new builder for the block's only flashblock, with the forced transactions. Raises InvalidAttributes."""
        parent, state, attributes = self._inputs
        hashes = self._live.chain.ancestor_hashes(parent.hash)
        block = OpenBlock.start(self._live.spec, parent, state, attributes, block_hashes=hashes)
        return create_flashblock_builder(
            self._live, self._payload_id, 0, block, execute_forced(block, attributes.transactions)
        )

    async def run_long_running(self) -> None:
        """Start the block with a long-running transaction, if there is one, just before the payload is returned."""
        async with self._long_running_lock:
            if self._flashblock_builder is None:
                self._flashblock_builder = self.base_flashblock
                await run_long_running(self._flashblock_builder)

    def stop(self) -> None:
        """Do nothing: this build has no background work."""

    def final_fill(self) -> None:
        """Fill the block from the pool for a short period and assemble it, just before the payload is returned."""
        builder = self._flashblock_builder or self.base_flashblock
        builder.refresh_transactions()
        _fill_without_yielding(builder)
        self._built = builder.assemble()

    def assembled(self) -> BuiltBlock:
        """Return the assembled block."""
        assert self._built is not None, "final_fill was called first"
        return self._built.assembled

    def flashblocks(self) -> list[Flashblock]:
        """Return the block's single flashblock."""
        assert self._built is not None, "final_fill was called first"
        return [self._built.flashblock]


class FallbackPayloadSource:
    """The fallback EL's builds, by payload id. The oldest is evicted beyond `BUILDS_MAX`."""

    def __init__(self, live: LiveChain) -> None:
        self._live = live
        self._builds: dict[bytes, BlockBuild | SingleFlashblockBuild] = {}
        self._finished = BoundedDict[bytes, BlockBuild | SingleFlashblockBuild](BUILDS_MAX)

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Start a build unless its id is known. Raises InvalidAttributes."""
        if payload_id in self._builds or payload_id in self._finished:
            return
        kind = SingleFlashblockBuild if attributes.is_single_flashblock and not attributes.no_tx_pool else BlockBuild
        build = kind(self._live, payload_id, parent, attributes)
        while len(self._builds) >= BUILDS_MAX:
            self._stop_build(next(iter(self._builds)))
        self._builds[payload_id] = build
        self._live.build_trace.on_block_requested(CALLER.get().traceparent)
        if isinstance(build, BlockBuild) and build.uses_pool:
            build.task = asyncio.get_running_loop().create_task(build.fill())

    async def get(self, payload_id: bytes) -> Envelope:
        """Finish and return the payload. Repeated calls return the same one. Raises UnknownPayload."""
        build = self._builds.get(payload_id)
        if build is not None and build.uses_pool:
            await build.run_long_running()
        sealed = self._finish(payload_id).assembled()
        return envelope_from_block(sealed.block, sealed.receipts)

    def flashblocks(self, payload_id: bytes) -> list[Flashblock]:
        """Return the finished payload as flashblocks, for streaming without a builder. Raises UnknownPayload."""
        return self._finish(payload_id).flashblocks()

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> Flashblock:
        """Build the next flashblock in place of the builder. Raises UnknownPayload or UnexpectedIndex."""
        return await build_fallback_flashblock(
            self._live, payload_id, index, lambda: self._active_build(payload_id).base_flashblock
        )

    def _active_build(self, payload_id: bytes) -> BlockBuild | SingleFlashblockBuild:
        build = self._builds.get(payload_id)
        if build is None:
            raise UnknownPayload(payload_id.hex())
        return build

    def _finish(self, payload_id: bytes) -> BlockBuild | SingleFlashblockBuild:
        build = self._finished.get(payload_id)
        if build is None:
            build = self._active_build(payload_id)
            build.final_fill()
            self._stop_build(payload_id)
            self._finished[payload_id] = build
        return build

    def _stop_build(self, payload_id: bytes) -> None:
        self._builds.pop(payload_id).stop()

    async def close(self) -> None:
        """Stop all builds."""
        tasks = [build.task for build in self._builds.values() if build.task is not None]
        for payload_id in list(self._builds):
            self._stop_build(payload_id)
        await asyncio.gather(*tasks, return_exceptions=True)
