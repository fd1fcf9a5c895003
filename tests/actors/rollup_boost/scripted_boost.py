"""A fake rollup-boost, builder and execution client in one object, for tests of op-node and the conductor.

Nothing is executed: a block is a real payload whose hash is a digest of its fields. While its conductor reports
leadership, the fake submits index 0 and then one flashblock per interval, waiting for each commit. It also applies
flashblocks committed by other leaders, so that a build with the same payload id continues after them.
"""

import asyncio
from typing import Any

from flashblocks.actors.links.jsonrpc.server import Probes
from flashblocks.actors.links.platform import REAL_PLATFORM, Platform
from flashblocks.actors.links.websocket.frame_server import Peer
from flashblocks.op_node.deposits import decode_l1_info
from flashblocks.wire.assembly import assemble
from flashblocks.wire.engine import Envelope, ExecutionPayload, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import (
    Flashblock,
    FlashblockBase,
    FlashblockDiff,
    FlashblockMetadata,
    decode_body,
    encode_body,
)
from flashblocks.wire.frames import (
    CommittedFrame,
    FlashblockFrame,
    Frame,
    HealthFrame,
    LeadershipFrame,
    RejectedFrame,
    SealedFrame,
    build_frame,
)
from flashblocks.wire.hexadecimal import data, quantity, to_bytes
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.keccak import keccak256
from flashblocks.wire.payload_id import payload_id as payload_id_of

ZERO = b"\0" * 32
BLOOM = b"\0" * 256


def fake_block_hash(parent_hash: bytes, timestamp: int, transactions: tuple[bytes, ...]) -> bytes:
    return keccak256(b"block" + parent_hash + timestamp.to_bytes(8, "big") + b"".join(map(keccak256, transactions)))


class Build:
    """The flashblocks committed so far for one payload id."""

    def __init__(self, number: int, parent_hash: bytes, attributes: PayloadAttributes) -> None:
        self.number = number
        self.parent_hash = parent_hash
        self.attributes = attributes
        self.id = payload_id_of(parent_hash, attributes)
        self.committed: list[Flashblock] = []

    def next_flashblock(self) -> Flashblock:
        index = len(self.committed)
        own = self.attributes.transactions if index == 0 else (b"\x02" + bytes((index,)) + self.id,)
        transactions = tuple(tx for one in self.committed for tx in one.diff.transactions) + own
        a = self.attributes
        base = FlashblockBase(
            a.parent_beacon_block_root,
            self.parent_hash,
            a.fee_recipient,
            a.prev_randao,
            self.number,
            a.gas_limit,
            a.timestamp,
            b"\0" + a.eip1559_params,
            1,
        )
        hash_ = fake_block_hash(self.parent_hash, a.timestamp, transactions)
        diff = FlashblockDiff(ZERO, ZERO, BLOOM, 21_000 * len(transactions), hash_, own, ZERO)
        return Flashblock(self.id, index, base if index == 0 else None, diff, FlashblockMetadata(self.number))

    def fallback(self) -> Envelope:
        a = self.attributes
        hash_ = fake_block_hash(self.parent_hash, a.timestamp, a.transactions)
        payload = ExecutionPayload(
            parent_hash=self.parent_hash,
            fee_recipient=a.fee_recipient,
            state_root=ZERO,
            receipts_root=ZERO,
            logs_bloom=BLOOM,
            prev_randao=a.prev_randao,
            block_number=self.number,
            gas_limit=a.gas_limit,
            gas_used=0,
            timestamp=a.timestamp,
            extra_data=b"\0" + a.eip1559_params,
            base_fee_per_gas=1,
            block_hash=hash_,
            transactions=a.transactions,
            withdrawals_root=ZERO,
        )
        return Envelope(a.parent_beacon_block_root, payload)


class ScriptedBoost:
    """A fake of one group's Engine API and frame stream."""

    def __init__(
        self,
        genesis_hash: bytes,
        genesis_time: int,
        flashblock_time_s: float = 0.05,
        log: Any = None,
        platform: Platform = REAL_PLATFORM,
    ) -> None:
        self.flashblock_time_s = flashblock_time_s
        self.leading = False
        self.epoch = 0
        self.health = 200
        self.builder = True
        self.blocks: dict[bytes, Envelope | None] = {genesis_hash: None}
        self.numbers = {genesis_hash: 0}
        self.genesis_time = genesis_time
        self.genesis_hash = genesis_hash
        self.head = genesis_hash
        self.builds: dict[bytes, Build] = {}
        self.current: Build | None = None
        self.committed_frames: list[FlashblockFrame] = []
        self.rejected: list[RejectedFrame] = []
        self.sealed: list[SealedFrame] = []
        self.fail_new_payload = False
        self.calls: list[str] = []
        self._frame_received = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.server = platform.rpc_server(
            "127.0.0.1",
            0,
            {
                "engine_forkchoiceUpdatedV3": self.forkchoice_updated,
                "engine_getPayloadV4": self.get_payload,
                "engine_newPayloadV4": self.new_payload,
                "eth_getBlockByNumber": self.get_block,
            },
            name="scripted-boost",
            log=log,
            probes=lambda: Probes(health=(self.health, "")),
        )
        self.stream = platform.frame_server("127.0.0.1", 0, None, on_frame=self._on_frame, on_peer=self._on_peer)

    async def start(self) -> None:
        await self.server.start()
        await self.stream.start()

    async def close(self) -> None:
        self._stop_build()
        await self.server.close()
        await self.stream.close()

    @property
    def url(self) -> str:
        return self.server.url

    @property
    def ws_url(self) -> str:
        return f"ws://127.0.0.1:{self.stream.port}"

    def set_health(self, status: int) -> None:
        self.health = status
        self.builder = status == 200
        self.stream.publish(HealthFrame(status, ""))

    # Engine API

    async def forkchoice_updated(self, state: Any, attributes: Any) -> Any:
        self.calls.append("forkchoiceUpdated" + ("+" if attributes else ""))
        wanted = ForkchoiceState.from_json(state)
        if wanted.head not in self.blocks:
            return {"payloadStatus": {"status": "SYNCING", "latestValidHash": None, "validationError": None}}
        self.head = wanted.head
        response = {"payloadStatus": {"status": "VALID", "latestValidHash": data(self.head), "validationError": None}}
        if attributes is None:
            return response | {"payloadId": None}
        build = Build(self.numbers[self.head] + 1, self.head, PayloadAttributes.from_json(attributes))
        build = self.builds.setdefault(build.id, build)
        if self.current is not build or self._task is None:
            self._stop_build()
            self.current = build
            self._task = asyncio.create_task(self._produce_flashblocks(build))
        return response | {"payloadId": data(build.id)}

    async def get_payload(self, payload_id: str) -> Any:
        self.calls.append("getPayload")
        build = self.builds.get(to_bytes(payload_id, 8))
        if build is None:
            raise RpcError(-38001, "Unknown payload")
        self._stop_build()
        envelope = assemble(build.committed) if build.committed else build.fallback()
        return envelope.to_json() | {"blockValue": "0x0"}

    async def new_payload(self, payload: Any, hashes: list[Any], root: str, requests: list[Any]) -> Any:
        self.calls.append("newPayload")
        one = Envelope(to_bytes(root, 32), ExecutionPayload.from_json(payload))
        parent = one.payload.parent_hash
        hash_ = one.payload.block_hash
        if self.fail_new_payload:
            raise RpcError(-32000, "execution client is gone")
        if parent not in self.blocks:
            return {"status": "SYNCING", "latestValidHash": None, "validationError": None}
        if fake_block_hash(parent, one.payload.timestamp, one.payload.transactions) != hash_:
            return {"status": "INVALID", "latestValidHash": data(parent), "validationError": "blockhash mismatch"}
        self.blocks[hash_], self.numbers[hash_] = one, self.numbers[parent] + 1
        return {"status": "VALID", "latestValidHash": data(hash_), "validationError": None}

    async def get_block(self, tag: str, full: bool) -> Any:
        wanted = self.head
        if tag not in ("latest", "pending"):
            number = 0 if tag in ("safe", "finalized") else int(tag, 16)
            found = [hash_ for hash_ in self.chain() if self.numbers[hash_] == number]
            if not found:
                return None
            wanted = found[0]
        envelope = self.blocks[wanted]
        if envelope is None:
            return {
                "number": "0x0",
                "hash": data(wanted),
                "parentHash": data(ZERO),
                "timestamp": quantity(self.genesis_time),
                "transactions": [],
                "stateRoot": data(ZERO),
                "withdrawalsRoot": data(ZERO),
            }
        info = decode_l1_info(envelope.payload.transactions[0])
        return {
            "number": quantity(self.numbers[wanted]),
            "hash": data(wanted),
            "parentHash": data(envelope.payload.parent_hash),
            "timestamp": quantity(envelope.payload.timestamp),
            "stateRoot": data(ZERO),
            "withdrawalsRoot": data(ZERO),
            "transactions": [{"type": "0x7e", "input": data(info.to_calldata())}],
        }

    def chain(self) -> list[bytes]:
        """Return the block hashes from the head back to genesis."""
        hashes = []
        at = self.head
        while (envelope := self.blocks[at]) is not None:
            hashes.append(at)
            at = envelope.payload.parent_hash
        return [*hashes, at]

    # Flashblocks

    async def _produce_flashblocks(self, build: Build) -> None:
        while True:
            if self.leading and self.builder:
                flashblock = build.next_flashblock()
                self._frame_received.clear()
                self.stream.publish(build_frame(flashblock, encode_body(flashblock), build.parent_hash))
                await self._frame_received.wait()
            await asyncio.sleep(self.flashblock_time_s)

    def _stop_build(self) -> None:
        if self._task is not None:
            self._task.cancel()
            self._task = None

    def _on_peer(self, peer: Peer, joined: bool) -> None:
        if joined:
            self.stream.send(peer, HealthFrame(self.health, ""))

    def _on_frame(self, peer: Peer, frame: Frame) -> None:
        if isinstance(frame, CommittedFrame):
            self.committed_frames.append(frame.frame)
            self._apply(decode_body(frame.frame.body))
        elif isinstance(frame, LeadershipFrame):
            self.leading = frame.leading
            self.epoch = frame.epoch
        elif isinstance(frame, RejectedFrame):
            self.rejected.append(frame)
        elif isinstance(frame, SealedFrame):
            self.sealed.append(frame)
        self._frame_received.set()

    def _apply(self, flashblock: Flashblock) -> None:
        build = self.builds.get(flashblock.payload_id)
        if build is None:
            if flashblock.base is None:
                return
            base = flashblock.base
            attributes = PayloadAttributes(
                timestamp=base.timestamp,
                prev_randao=base.prev_randao,
                fee_recipient=base.fee_recipient,
                parent_beacon_block_root=base.parent_beacon_block_root,
                transactions=flashblock.diff.transactions,
                gas_limit=base.gas_limit,
                eip1559_params=base.extra_data[1:9],
            )
            build = self.builds.setdefault(
                flashblock.payload_id, Build(base.block_number, base.parent_hash, attributes)
            )
        if flashblock.index == len(build.committed):
            build.committed.append(flashblock)
