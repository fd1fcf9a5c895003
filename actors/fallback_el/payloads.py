"""Plain payloads: the forced transactions, then what pays best, more of it until the payload is asked for."""

from __future__ import annotations

import asyncio
import time

from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.payload_source import UnknownPayload
from flashblocks.actors.fallback_el.fallback_building import (
    build_fallback_flashblock,
    create_flashblock_builder,
    run_long_running,
)
from flashblocks.builder.flashblock_builder import (
    BuiltFlashblock,
    FlashblockBuilder,
    build_base_flashblock,
    execute_forced,
)
from flashblocks.execution.block.open_block import OpenBlock, SealedBlock
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.primitives.header import Header
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock

BUILDS_MAX = 4
FILL_SLICE_S = 0.010  # the sockets get a turn after this much work
FILL_PAUSE_S = 0.200  # between looks at the pool
FINAL_FILL_S = 0.030
TRANSACTION_S_MAX = 0.200
BUILD_LIFETIME_S = 20.0


class BlockBuild:
    """One block being filled: what each look at the pool brings is a flashblock, and stays."""

    def __init__(self, live: LiveChain, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Execute the forced transactions; raises InvalidAttributes when one of them cannot be executed."""
        state = live.chain.state(parent.hash)
        assert state is not None, "builds begin on the head"
        hashes = live.chain.ancestor_hashes(parent.hash)
        opened = OpenBlock.start(live.spec, parent, state, attributes, block_hashes=hashes)
        self.base_flashblock = build_base_flashblock(opened, payload_id, attributes.transactions)
        self._flashblocks = [self.base_flashblock.flashblock]
        self._flashblock_builder: FlashblockBuilder | None = None
        self.block = opened.fork()
        self.uses_pool = not attributes.no_tx_pool
        self.task: asyncio.Task[None] | None = None
        self._long_running_lock, self._long_running_done = asyncio.Lock(), False
        self._live, self._payload_id = live, payload_id

    async def fill(self) -> None:
        """Add from the pool whenever it has changed, until cancelled or too old.

        While flashblocks of the same payload come in, the builder fills the block and this one would go unused.
        """
        pool, seen, deadline_s = self._live.pool, -1, time.monotonic() + BUILD_LIFETIME_S
        while time.monotonic() < deadline_s:
            await asyncio.sleep(FILL_PAUSE_S)
            if self._live.follower.followed_block(self._payload_id) is None and seen != pool.revision:
                revision, exhausted, builder = pool.revision, False, self._start_flashblock()
                while not exhausted:
                    now = time.monotonic()
                    exhausted = builder.run(now + FILL_SLICE_S, now + TRANSACTION_S_MAX)
                    await asyncio.sleep(0)
                if not builder.packer.included:
                    seen = revision  # else there may be more than one flashblock holds

    async def run_long_running(self) -> None:
        """Execute what takes longer than a flashblock, if there is such a thing: the block is late by that much.

        Who asks again meanwhile waits for the same. Where flashblocks come, a block of this client's own is the way out
        of some trouble and must not be late; what takes long is in the next flashblocks.
        """
        async with self._long_running_lock:
            if not self._long_running_done:
                self.stop()
                if self._live.pool.long_running_hashes() and not self._live.has_received_flashblocks:
                    await run_long_running(self._start_flashblock())
                self._long_running_done = True

    def stop(self) -> None:
        """Add nothing more."""
        if self.task is not None:
            self.task.cancel()

    def final_fill(self) -> None:
        """Add from the pool for a last short time, without a pause: the payload is about to be taken."""
        if not self.uses_pool:
            return
        builder = self._start_flashblock()
        until_s = time.monotonic() + FINAL_FILL_S
        builder.run(until_s, until_s + FINAL_FILL_S)  # what was begun in time may end

    def _start_flashblock(self) -> FlashblockBuilder:
        """What the pool has now, as a flashblock behind those that there are."""
        builder = create_flashblock_builder(self._live, self._payload_id, len(self.flashblocks()), self.block)
        builder.refresh_candidates()
        self._flashblock_builder = builder
        return builder

    def sealed(self) -> SealedBlock:
        """The block so far."""
        return self.block.seal()

    def flashblocks(self) -> list[Flashblock]:
        """The block so far as flashblocks: index 0 with the forced transactions, the others with some of the pool's."""
        builder, self._flashblock_builder = self._flashblock_builder, None
        if builder is not None and builder.packer.included:
            self._flashblocks.append(builder.seal().flashblock)
        return self._flashblocks


class SingleFlashblockBuild:
    """One of several blocks of a second, with a single flashblock; executed only where somebody asks for it.

    Five are begun each second, and the builder's are the chain's.
    """

    def __init__(self, live: LiveChain, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        state = live.chain.state(parent.hash)
        assert state is not None, "builds begin on the head"
        self.uses_pool, self.task = True, None
        self._live, self._payload_id = live, payload_id
        self._inputs = parent, state, attributes
        self._long_running_lock = asyncio.Lock()
        self._flashblock_builder: FlashblockBuilder | None = None
        self._built: BuiltFlashblock | None = None

    @property
    def base_flashblock(self) -> FlashblockBuilder:
        """The block's flashblock, to be filled. Raises InvalidAttributes."""
        parent, state, attributes = self._inputs
        hashes = self._live.chain.ancestor_hashes(parent.hash)
        block = OpenBlock.start(self._live.spec, parent, state, attributes, block_hashes=hashes)
        return create_flashblock_builder(
            self._live, self._payload_id, 0, block, execute_forced(block, attributes.transactions)
        )

    async def run_long_running(self) -> None:
        """Begin the block that is about to be taken with what takes longer than it has, if there is such a thing."""
        async with self._long_running_lock:
            if self._flashblock_builder is None:
                self._flashblock_builder = self.base_flashblock
                await run_long_running(self._flashblock_builder)

    def stop(self) -> None:
        """Nothing runs unasked."""

    def final_fill(self) -> None:
        """Make the block from what the pool has, for a short time: it is about to be taken."""
        builder = self._flashblock_builder or self.base_flashblock
        builder.refresh_candidates()
        until_s = time.monotonic() + FINAL_FILL_S
        builder.run(until_s, until_s + FINAL_FILL_S)  # what was begun in time may end
        self._built = builder.seal()

    def sealed(self) -> SealedBlock:
        """The block."""
        assert self._built is not None, "filled before"
        return self._built.sealed

    def flashblocks(self) -> list[Flashblock]:
        """The block as its one flashblock."""
        assert self._built is not None, "filled before"
        return [self._built.flashblock]


class FallbackPayloadSource:
    """The builds of one client, by payload id; the oldest is forgotten when there are too many."""

    def __init__(self, live: LiveChain) -> None:
        self._live = live
        self._builds: dict[bytes, BlockBuild | SingleFlashblockBuild] = {}
        self._finished: dict[bytes, BlockBuild | SingleFlashblockBuild] = {}

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Begin a build; raises InvalidAttributes."""
        if payload_id in self._builds or payload_id in self._finished:
            return
        kind = SingleFlashblockBuild if attributes.is_single_flashblock and not attributes.no_tx_pool else BlockBuild
        build = kind(self._live, payload_id, parent, attributes)
        while len(self._builds) >= BUILDS_MAX:
            self._stop_build(next(iter(self._builds)))
        self._builds[payload_id] = build
        if isinstance(build, BlockBuild) and build.uses_pool:
            build.task = asyncio.get_running_loop().create_task(build.fill())

    async def get(self, payload_id: bytes) -> Envelope:
        """The payload as it is now; asked again, the same one. Raises UnknownPayload."""
        build = self._builds.get(payload_id)
        if build is not None and build.uses_pool:
            await build.run_long_running()
        sealed = self._finish(payload_id).sealed()
        return envelope_from_block(sealed.block, sealed.receipts)

    def flashblocks(self, payload_id: bytes) -> list[Flashblock]:
        """The same payload as flashblocks, for a stream without a builder. Raises UnknownPayload."""
        return self._finish(payload_id).flashblocks()

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> Flashblock:
        """The next flashblock, made in a builder's place. Raises UnknownPayload, OutOfStep."""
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
            while len(self._finished) >= BUILDS_MAX:
                del self._finished[next(iter(self._finished))]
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
