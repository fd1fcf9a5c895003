"""Stand-ins for op-geth, op-reth and op-rbuilder: our clients, which execute the blocks, with their engine port.

`tests/upstream/test_contract.py` compares them with the real programs.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any, Final, Literal

import msgspec
import orjson

from flashblocks.actors.builder.actor import Builder
from flashblocks.actors.execution.client import ExecutionClient
from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.links.platform import Platform
from flashblocks.tracing.logs import Logger
from flashblocks.wire.engine import SYNCING, UNKNOWN_PAYLOAD, VALID, ForkchoiceState
from flashblocks.wire.flashblock import decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError

FORKCHOICE: Final = "engine_forkchoiceUpdatedV3"
NEW_PAYLOAD: Final = "engine_newPayloadV4"
GET_PAYLOAD_METHODS: Final = ("engine_getPayloadV4", "engine_getPayloadV5")
ZERO_HASH: Final = bytes(32)
HASH_CHARACTERS: Final = len("0x") + 64
REMOVAL_S: Final = 0.015
"""How long op-reth takes to remove reorganised blocks from its disk, where it has all but the newest."""
DELETION_S: Final = 0.01
"""How long op-geth's `debug_setHead` takes. A forkchoice update to a block that it is deleting corrupts the client."""
RESOLVE_S: Final = 0.001
BUILD_S_MAX: Final = 12.0
"""How long op-reth keeps a build for a block that is already due."""
CALL_FRAMING_BYTES: Final = len('{"jsonrpc":"2.0","id":1,"method":"","params":}')


class UpstreamPrograms(msgspec.Struct, frozen=True, kw_only=True):
    """The choice and the flags of upstream's execution client, builder and op-node."""

    client: Literal["op-geth", "op-reth"] = "op-geth"
    builder: Literal["built-in", "op-rbuilder"] = "built-in"
    client_apis: tuple[str, ...] = ("eth", "debug", "miner")
    has_admin_api: bool = True
    follows_source: bool = False
    """Whether op-node has `--l2.follow.source`, so that it never steps its derivation pipeline."""
    reset_s: float = 0.05
    """How long an op-node's reset takes. A real one's grows with the chain, up to a sequencing window."""
    has_req_resp: bool = True
    """Whether op-node fetches missing blocks from its peers. Since v1.16.13, it leaves that to its execution client."""
    safe_lag_max: int = 0
    """op-node's `--sequencer.max-safe-lag`, as it works in v1.19.1."""
    slow_transaction: str = ""
    """A raw transaction that takes the client `slow_s` seconds when it is forced or imported. Others take no time."""
    slow_s: float = 0.0


def body_bytes(method: str, content: Any) -> int:
    """Return the size of a JSON-RPC message with these parameters, or with this result and no method."""
    return CALL_FRAMING_BYTES + len(method) + len(orjson.dumps(content))


def forkchoice(block_hash: bytes) -> ForkchoiceState:
    """Return the forkchoice state that names only a head."""
    return ForkchoiceState(block_hash, ZERO_HASH, ZERO_HASH)


class UpstreamClient(FallbackEl):
    """One process. Its RPC port stays ours, and stands in for the peer-to-peer network."""

    def __init__(self, programs: UpstreamPrograms, settings: Settings, log: Logger, platform: Platform) -> None:
        super().__init__(settings, log, platform)
        _EnginePort(self.client, programs.client_apis, is_reth=programs.client == "op-reth").install()
        if programs.slow_transaction:
            _SlowExecution(programs).install(self.client.engine_server)


def imitate_op_rbuilder(builder: Builder) -> None:
    """Give a builder op-reth's engine port, which knows no eras, and a JSON stream. Create it without peers."""
    _EnginePort(builder.client, ("miner",), is_reth=True).install()
    methods = builder.client.engine_server.methods
    update_forkchoice = methods[FORKCHOICE]

    async def forkchoice_updated(state: Any, attributes: Any = None) -> Any:
        return await update_forkchoice(state, attributes and {**attributes, "era": "0x0"})

    def as_json(alter: Callable[[Frame], Frame], frame: Frame) -> str:
        frame = alter(frame)
        return encode_json(decode_body(frame.body)).decode() if isinstance(frame, FlashblockFrame) else ""

    builder.client.engine_server.methods = {**methods, FORKCHOICE: forkchoice_updated}
    stream: Any = builder.stream
    stream.speaks_frames = False
    stream.corrupt = partial(as_json, stream.corrupt)
    stream.send = lambda peer, frame: None  # a new subscriber gets no earlier flashblocks


class _EnginePort:
    def __init__(self, client: ExecutionClient, apis: tuple[str, ...], *, is_reth: bool) -> None:
        self._client = client
        self._namespaces = {"engine", "eth", *({"debug", "miner"} & set(apis))}
        self._is_reth = is_reth
        self._update_forkchoice = client.engine_server.methods[FORKCHOICE]
        self._on_disk_until: dict[bytes, float] = {}
        self._resolving: set[str] = set()
        self._imported: dict[bytes, int] = {}  # the numbers of the blocks of every branch
        self._deleted: set[bytes] = set()  # by op-geth's `debug_setHead`
        self._is_deleting = self._is_corrupt = False
        self._safe_hash = ZERO_HASH

    def install(self) -> None:
        server: Any = self._client.engine_server
        methods = {**server.methods, FORKCHOICE: self._forkchoice_updated, "debug_setHead": self._set_head}
        wrappers: dict[str, Any] = {
            NEW_PAYLOAD: self._new_payload,
            "eth_getBlockByHash": self._block_by_hash,
            "debug_getRawBlock": self._raw_block,
        }
        methods |= {name: partial(each, methods[name]) for name, each in wrappers.items()}
        by_number, by_hash = methods["eth_getBlockByNumber"], methods["eth_getBlockByHash"]
        methods["eth_getBlockByNumber"] = partial(self._block_by_number, by_number, by_hash)
        if self._is_reth:
            del methods["eth_getBalance"], methods["eth_getTransactionCount"]
            methods |= {name: partial(self._get_payload, methods[name]) for name in GET_PAYLOAD_METHODS}
        server.methods = {name: each for name, each in methods.items() if name.partition("_")[0] in self._namespaces}
        server.refuses_posts_with = HTTPStatus.UNSUPPORTED_MEDIA_TYPE if self._is_reth else HTTPStatus.NOT_FOUND

    def _is_canonical(self, block_hash: bytes) -> bool:
        chain = self._client.live.chain
        number = chain.number_of(block_hash)
        return number is not None and chain.canonical_hash(number) == block_hash

    def _is_deleted(self, block_hash: bytes) -> bool:
        return block_hash in self._deleted and not self._is_canonical(block_hash)

    def _serves(self, block_hash: bytes) -> bool:
        """Return whether a read may find the block. op-reth keeps the other branches only for the Engine API."""
        return self._is_canonical(block_hash) if self._is_reth else not self._is_deleted(block_hash)

    async def _block_by_hash(self, method: Method, block_hash: str, full: bool = False) -> Any:
        return await method(block_hash, full) if self._serves(to_bytes(block_hash)) else None

    async def _block_by_number(self, method: Method, by_hash: Method, name: Any, full: bool = False) -> Any:
        """Keep the safe label on its block, even if a reorg removes that block."""
        if name == "safe" and self._safe_hash != ZERO_HASH:
            return await by_hash(data(self._safe_hash), full)
        return await method(name, full)

    async def _raw_block(self, method: Method, name: str) -> Any:
        if len(name) == HASH_CHARACTERS:
            if not self._serves(to_bytes(name)):
                raise RpcError(SERVER_ERROR, f"block {name} not found")
        elif not self._is_reth and name.startswith("0x") and to_int(name) > self._client.live.chain.head.number:
            return "0x"
        return await method(name)

    async def _new_payload(self, method: Method, payload: Any, *others: Any) -> Any:
        if self._is_deleted(to_bytes(payload["parentHash"])):
            return {"status": SYNCING}
        self._imported[block_hash := to_bytes(payload["blockHash"])] = to_int(payload["blockNumber"])
        self._deleted.discard(block_hash)
        return await method(payload, *others)

    async def _move_head(self, block_hash: bytes, attributes: Any = None) -> Any:
        return await self._update_forkchoice(forkchoice(block_hash).to_json(), attributes)

    async def _forkchoice_updated(self, state: Any, attributes: Any = None) -> Any:
        """Build on an ancestor of the head if asked to, but never make it the head."""
        wanted = to_bytes(state["headBlockHash"])
        self._is_corrupt |= self._is_deleting and wanted in self._deleted
        if self._is_corrupt:  # the real one answers until its second reorg
            await asyncio.Event().wait()
        if self._is_deleted(wanted):
            return {"payloadStatus": {"status": SYNCING}, "payloadId": None}
        if (safe_hash := to_bytes(state["safeBlockHash"])) != ZERO_HASH:
            self._safe_hash = safe_hash
        chain = self._client.live.chain
        head = chain.head
        now = asyncio.get_running_loop().time
        ancestors = [chain.canonical_hash(number) for number in range(chain.genesis_number, head.number)]
        if wanted not in ancestors and self._on_disk_until.get(wanted, 0.0) <= now():
            response = await self._move_head(wanted, attributes)
            if self._is_reth and chain.canonical_hash(head.number) != head.hash:
                former = enumerate([*ancestors, head.hash], chain.genesis_number)
                removed = (each for number, each in former if each != chain.canonical_hash(number))
                self._on_disk_until = dict.fromkeys(filter(None, removed), now() + REMOVAL_S)
            return response
        if attributes is None:
            return {"payloadStatus": {"status": VALID, "latestValidHash": state["headBlockHash"]}, "payloadId": None}
        response = await self._move_head(wanted, attributes)
        await self._move_head(head.hash)
        return response

    async def _get_payload(self, method: Method, identifier: str) -> Any:
        """Fail the second of two concurrent calls: the first has removed the job, and not yet cached its payload."""
        if identifier in self._resolving:
            raise RpcError(UNKNOWN_PAYLOAD, "Unknown payload")
        self._resolving.add(identifier)
        try:
            await asyncio.sleep(RESOLVE_S)
            return await method(identifier)
        finally:
            self._resolving.remove(identifier)

    async def _set_head(self, number: str) -> None:
        if self._is_reth:
            return
        chain = self._client.live.chain
        block_hash = chain.canonical_hash(to_int(number))
        if block_hash is None or block_hash == chain.head.hash:
            raise RpcError(SERVER_ERROR, "not allowed to rewind to a future block")
        self._deleted |= {each for each, height in self._imported.items() if height > to_int(number)}
        self._is_deleting = True
        await asyncio.sleep(DELETION_S)
        self._is_deleting = False
        await self._move_head(block_hash)


class _SlowExecution:
    """Delays the calls that execute the slow transaction. The work goes on when the caller stops waiting.

    op-geth builds a block with `noTxPool` within the forkchoice update, and keeps every build. op-reth builds in the
    background, but `getPayload` takes the build with it, so it is lost if that call times out.
    """

    def __init__(self, programs: UpstreamPrograms) -> None:
        self._transaction = programs.slow_transaction
        self._slow_s = programs.slow_s
        self._is_reth = programs.client == "op-reth"
        self._started_at: dict[str, float] = {}  # by payload id or block hash
        self._taken: set[str] = set()

    def install(self, server: Any) -> None:
        delayed: dict[str, Any] = {FORKCHOICE: self._forkchoice_updated, NEW_PAYLOAD: self._new_payload}
        delayed |= dict.fromkeys(GET_PAYLOAD_METHODS, self._get_payload)
        server.methods = server.methods | {name: partial(each, server.methods[name]) for name, each in delayed.items()}

    def _elapsed_s(self, work: str) -> float:
        now = asyncio.get_running_loop().time()
        return now - self._started_at.setdefault(work, now)

    async def _forkchoice_updated(self, method: Method, state: Any, attributes: Any = None) -> Any:
        response = await method(state, attributes)
        if attributes and self._transaction in attributes["transactions"] and (identifier := response["payloadId"]):
            self._taken.discard(identifier)
            remaining_s = self._slow_s - self._elapsed_s(identifier)
            if attributes["noTxPool"] and not self._is_reth:
                await asyncio.sleep(remaining_s)
        return response

    async def _get_payload(self, method: Method, identifier: str) -> Any:
        is_lost = identifier in self._taken
        elapsed_s = self._elapsed_s(identifier) if identifier in self._started_at else self._slow_s
        if self._is_reth and self._started_at.pop(identifier, None) is not None:
            self._taken.add(identifier)
            is_lost = elapsed_s > BUILD_S_MAX
        if is_lost:
            raise RpcError(UNKNOWN_PAYLOAD, "Unknown payload")
        await asyncio.sleep(self._slow_s - elapsed_s)
        return await method(identifier)

    async def _new_payload(self, method: Method, payload: Any, *others: Any) -> Any:
        if self._transaction in payload["transactions"]:
            await asyncio.sleep(self._slow_s - self._elapsed_s(payload["blockHash"]))
        return await method(payload, *others)
