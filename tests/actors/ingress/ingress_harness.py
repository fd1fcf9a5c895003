"""An ingress with a data directory between two pools, a stream and an rpc-node's link, on the virtual clock."""

import asyncio
from functools import cache
from pathlib import Path
from typing import Any

from flashblocks.wire.flashblock import Flashblock, FlashblockDiff, FlashblockMetadata, encode_body
from flashblocks.wire.frames import Frame, RewindFrame, SealedFrame, build_frame
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.transactions import ForwardedTransaction
from tests.actors.execution.fake_client import signed_transfer_hex
from tests.actors.ingress.simulated import CONNECT_S, spawn_ingress, spawn_pools, url_of
from tests.support.virtual_clock import World

SECRET = bytes(range(32))
DELIVERY_S = 0.01
NONCES = range(4)

transfer = cache(signed_transfer_hex)


def hash_of(nonce: int) -> bytes:
    return keccak256(to_bytes(transfer(nonce)))


class IngressHarness:
    """The transactions are transfers of one sender, and are named by their nonces."""

    @classmethod
    async def start(cls, world: World, directory: Path, **settings: Any) -> IngressHarness:
        self = cls()
        self.rewinds = []
        self.reported_drops = {}
        self.stream = await world.start(world.platform.frame_server("127.0.0.1", 0, greet=lambda _: self.rewinds))
        self.pools = spawn_pools(world)
        (directory / "jwt.hex").write_text(SECRET.hex())
        self.ingress = await spawn_ingress(
            world,
            self.pools,
            data_dir=str(directory / "data"),
            jwt_secret_path=str(directory / "jwt.hex"),
            stream_urls=[f"ws://127.0.0.1:{self.stream.port}"],
            **settings,
        )
        self.blocks = [[]]
        for pool in self.pools:
            pool.component.blocks = self.blocks
            pool.component.server.methods["admin_dropTransaction"] = pool.component.drop
        self.call = world.platform.rpc_client(url_of(self.ingress), jwt_secret=SECRET, timeout_s=30).call
        self.link = world.platform.forwarding_client(
            url_of(self.ingress), lambda up: None, secret=SECRET, on_dropped=self.reported_drops.__setitem__
        )
        self.link.start()
        world.cleanup.push_async_callback(self.link.close)
        await self.announce_head()
        await asyncio.sleep(CONNECT_S)
        return self

    @property
    def epoch(self) -> int:
        return len(self.rewinds) + 1

    def serve(self, method: str, result: Any) -> None:
        """Make the execution clients respond to `method` with `result`."""

        async def respond(*params: Any) -> Any:
            return result

        for pool in self.pools:
            pool.component.server.methods[method] = respond

    async def send(self, *nonces: int) -> None:
        for nonce in nonces:
            await self.call("eth_sendRawTransaction", transfer(nonce))
        await asyncio.sleep(DELIVERY_S)

    async def forward(self, *nonces: int, **fields: Any) -> list[str]:
        """Send transactions over the rpc-node's link, and return the error messages."""
        batch = [ForwardedTransaction(0, to_bytes(transfer(nonce)), b"", **fields) for nonce in nonces]
        return [result.message for result in await self.link.forward(batch)]

    async def queued(self) -> list[int]:
        raws = await self.call("admin_queuedTransactions")
        return [nonce for nonce in NONCES if transfer(nonce) in raws]

    def pooled(self) -> list[list[int]]:
        return [[nonce for nonce in NONCES if hash_of(nonce) in pool.component.pool] for pool in self.pools]

    async def empty_pools(self) -> None:
        for pool in self.pools:
            for nonce in NONCES:
                await pool.component.drop(data(hash_of(nonce)))

    async def preconfirm(self, *nonces: int) -> None:
        raws = tuple(to_bytes(transfer(nonce)) for nonce in nonces)
        diff = FlashblockDiff(bytes(32), bytes(32), bytes(256), 0, bytes(32), raws, bytes(32))
        flashblock = Flashblock(bytes(8), 1, None, diff, FlashblockMetadata(len(self.blocks)))
        await self._publish(build_frame(flashblock, encode_body(flashblock), await self.block_hash(), self.epoch))

    async def seal(self, *nonces: int) -> None:
        self.blocks.append([data(hash_of(nonce)) for nonce in nonces])
        await self.announce_head()
        await asyncio.sleep(CONNECT_S)

    async def announce_head(self) -> None:
        await self._publish(SealedFrame(len(self.blocks) - 1, await self.block_hash(), self.epoch))

    async def rewind(self, number: int, highest_head: int = 0) -> None:
        del self.blocks[number + 1 :]
        block_hash = await self.block_hash()
        self.rewinds.append(RewindFrame(self.epoch + 1, number, block_hash, self.epoch, "test", highest_head))
        await self._publish(self.rewinds[-1])

    async def restart(self) -> None:
        self.ingress.kill()
        self.ingress.start()
        await asyncio.sleep(CONNECT_S)

    async def block_hash(self) -> bytes:
        return to_bytes((await self.pools[0].component.block(hex(len(self.blocks) - 1), False))["hash"])

    async def _publish(self, frame: Frame) -> None:
        self.stream.publish(frame)
        await asyncio.sleep(DELIVERY_S)
