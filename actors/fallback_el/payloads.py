"""Plain payloads: the forced transactions, then what pays best, more of it until the payload is asked for."""

from __future__ import annotations

import asyncio
import time

from flashblocks.actors.execution.live_chain import LiveChain
from flashblocks.actors.execution.payload_source import UnknownPayload
from flashblocks.actors.fallback_el.stand_in import filling, give_time, stand_in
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
LAST_FILL_S = 0.030
TRANSACTION_S_MAX = 0.200
BUILD_LIFETIME_S = 20.0


class PlainBuild:
    """One block being filled: what each look at the pool brings is a flashblock, and stays."""

    def __init__(self, live: LiveChain, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Execute the forced transactions; raises InvalidAttributes when one of them cannot be executed."""
        state = live.chain.state(parent.hash)
        assert state is not None, "builds begin on the head"
        hashes = live.chain.ancestor_hashes(parent.hash)
        opened = OpenBlock.start(live.spec, parent, state, attributes, block_hashes=hashes)
        self.opening = build_base_flashblock(opened, payload_id, attributes.transactions)
        self._flashblocks = [self.opening.flashblock]
        self._building: FlashblockBuilder | None = None
        self.block = opened.fork()
        self.takes_from_pool = not attributes.no_tx_pool
        self.task: asyncio.Task[None] | None = None
        self._giving_time, self._gave_time = asyncio.Lock(), False
        self._live, self._payload_id = live, payload_id

    async def fill(self) -> None:
        """Add from the pool whenever it has changed, until cancelled or too old.

        While flashblocks of the same payload come in, the builder fills the block and this one would go unused.
        """
        pool, seen, deadline_s = self._live.pool, -1, time.monotonic() + BUILD_LIFETIME_S
        while time.monotonic() < deadline_s:
            await asyncio.sleep(FILL_PAUSE_S)
            if self._live.follower.followed_block(self._payload_id) is None and seen != pool.revision:
                revision, exhausted, building = pool.revision, False, self._look()
                while not exhausted:
                    now = time.monotonic()
                    exhausted = building.run(now + FILL_SLICE_S, now + TRANSACTION_S_MAX)
                    await asyncio.sleep(0)
                if not building.packer.included:
                    seen = revision  # else there may be more than one flashblock holds

    async def give_time(self) -> None:
        """Execute what takes longer than a flashblock, if there is such a thing: the block is late by that much.

        Who asks again meanwhile waits for the same. Where flashblocks come, a block of this client's own is the way out
        of some trouble and must not be late; what takes long is in the next flashblocks.
        """
        async with self._giving_time:
            if not self._gave_time:
                self.stop()
                if self._live.pool.long_running_hashes() and not self._live.has_received_flashblocks:
                    await give_time(self._look())
                self._gave_time = True

    def stop(self) -> None:
        """Add nothing more."""
        if self.task is not None:
            self.task.cancel()

    def fill_rest(self) -> None:
        """Add from the pool for a last short time, without a pause: the payload is about to be taken."""
        if not self.takes_from_pool:
            return
        building = self._look()
        until_s = time.monotonic() + LAST_FILL_S
        building.run(until_s, until_s + LAST_FILL_S)  # what was begun in time may end

    def _look(self) -> FlashblockBuilder:
        """What the pool has now, as a flashblock behind those that there are."""
        building = filling(self._live, self._payload_id, len(self.flashblocks()), self.block)
        building.refresh_candidates()
        self._building = building
        return building

    def sealed(self) -> SealedBlock:
        """The block so far."""
        return self.block.seal()

    def flashblocks(self) -> list[Flashblock]:
        """The block so far as flashblocks: index 0 with the forced transactions, the others with some of the pool's."""
        building, self._building = self._building, None
        if building is not None and building.packer.included:
            self._flashblocks.append(building.seal().flashblock)
        return self._flashblocks


class WholeBuild:
    """One of several blocks of a second, with a single flashblock; executed only where somebody asks for it.

    Five are begun each second, and the builder's are the chain's.
    """

    def __init__(self, live: LiveChain, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        state = live.chain.state(parent.hash)
        assert state is not None, "builds begin on the head"
        self.takes_from_pool, self.task = True, None
        self._live, self._payload_id = live, payload_id
        self._begin = parent, state, attributes
        self._giving_time = asyncio.Lock()
        self._building: FlashblockBuilder | None = None
        self._made: BuiltFlashblock | None = None

    @property
    def opening(self) -> FlashblockBuilder:
        """The block's flashblock, to be filled. Raises InvalidAttributes."""
        parent, state, attributes = self._begin
        hashes = self._live.chain.ancestor_hashes(parent.hash)
        block = OpenBlock.start(self._live.spec, parent, state, attributes, block_hashes=hashes)
        return filling(self._live, self._payload_id, 0, block, execute_forced(block, attributes.transactions))

    async def give_time(self) -> None:
        """Begin the block that is about to be taken with what takes longer than it has, if there is such a thing."""
        async with self._giving_time:
            if self._building is None:
                self._building = self.opening
                await give_time(self._building)

    def stop(self) -> None:
        """Nothing runs unasked."""

    def fill_rest(self) -> None:
        """Make the block from what the pool has, for a short time: it is about to be taken."""
        building = self._building or self.opening
        building.refresh_candidates()
        until_s = time.monotonic() + LAST_FILL_S
        building.run(until_s, until_s + LAST_FILL_S)  # what was begun in time may end
        self._made = building.seal()

    def sealed(self) -> SealedBlock:
        """The block."""
        assert self._made is not None, "filled before"
        return self._made.sealed

    def flashblocks(self) -> list[Flashblock]:
        """The block as its one flashblock."""
        assert self._made is not None, "filled before"
        return [self._made.flashblock]


class PlainPayloads:
    """The builds of one client, by payload id; the oldest is forgotten when there are too many."""

    def __init__(self, live: LiveChain) -> None:
        self._live = live
        self._builds: dict[bytes, PlainBuild | WholeBuild] = {}
        self._finished: dict[bytes, PlainBuild | WholeBuild] = {}

    def start(self, payload_id: bytes, parent: Header, attributes: PayloadAttributes) -> None:
        """Begin a build; raises InvalidAttributes."""
        if payload_id in self._builds or payload_id in self._finished:
            return
        kind = WholeBuild if attributes.is_single_flashblock and not attributes.no_tx_pool else PlainBuild
        build = kind(self._live, payload_id, parent, attributes)
        while len(self._builds) >= BUILDS_MAX:
            self._end(next(iter(self._builds)))
        self._builds[payload_id] = build
        if isinstance(build, PlainBuild) and build.takes_from_pool:
            build.task = asyncio.get_running_loop().create_task(build.fill())

    async def get(self, payload_id: bytes) -> Envelope:
        """The payload as it is now; asked again, the same one. Raises UnknownPayload."""
        build = self._builds.get(payload_id)
        if build is not None and build.takes_from_pool:
            await build.give_time()
        sealed = self._finish(payload_id).sealed()
        return envelope_from_block(sealed.block, sealed.receipts)

    def flashblocks(self, payload_id: bytes) -> list[Flashblock]:
        """The same payload as flashblocks, for a stream without a builder. Raises UnknownPayload."""
        return self._finish(payload_id).flashblocks()

    async def build_fallback_flashblock(self, payload_id: bytes, index: int) -> Flashblock:
        """The next flashblock, made in a builder's place. Raises UnknownPayload, OutOfStep."""
        return await stand_in(self._live, payload_id, index, lambda: self._begun(payload_id).opening)

    def _begun(self, payload_id: bytes) -> PlainBuild | WholeBuild:
        build = self._builds.get(payload_id)
        if build is None:
            raise UnknownPayload(payload_id.hex())
        return build

    def _finish(self, payload_id: bytes) -> PlainBuild | WholeBuild:
        build = self._finished.get(payload_id)
        if build is None:
            build = self._begun(payload_id)
            build.fill_rest()
            self._end(payload_id)
            while len(self._finished) >= BUILDS_MAX:
                del self._finished[next(iter(self._finished))]
            self._finished[payload_id] = build
        return build

    def _end(self, payload_id: bytes) -> None:
        self._builds.pop(payload_id).stop()

    async def close(self) -> None:
        """Stop all builds."""
        tasks = [build.task for build in self._builds.values() if build.task is not None]
        for payload_id in list(self._builds):
            self._end(payload_id)
        await asyncio.gather(*tasks, return_exceptions=True)
