"""One fuzzer per kind of listener. Each uses the given `Random`, and raises `FuzzFailure` on a bad response."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from io import BytesIO
from random import Random
from typing import Any

import aiohttp
import msgpack
import orjson
from aiohttp import WSMsgType

from flashblocks.raft.certificates import Credentials
from flashblocks.raft.channel import Channel, ChannelError
from flashblocks.wire.flashblock import body_digest
from flashblocks.wire.frames import (
    APPLY_PATH,
    CANDIDATE_PATH,
    FALLBACK_BUILD_PATH,
    PAYLOAD_PATH,
    AnnounceGapFrame,
    CommittedFrame,
    FlashblockFrame,
    Frame,
    HealthFrame,
    SealedFrame,
    encode_frame,
)
from flashblocks.wire.jsonrpc import INTERNAL_ERROR
from flashblocks.wire.jwt import bearer_header
from flashblocks.wire.keys import keys_of
from flashblocks.wire.transactions import PATH, ForwardedTransaction, encode
from tests.actors.links.websocket.helpers import SUBPROTOCOL
from tests.fuzz import generators
from tests.fuzz.whole_group import Arity, RpcPort

RESPONSE_S_MAX = 30.0
PAUSE_S = 0.05  # wait for a response that is optional
ROUTES = (APPLY_PATH, CANDIDATE_PATH, PAYLOAD_PATH, FALLBACK_BUILD_PATH)
DISRUPTIVE_METHODS = frozenset(
    {  # valid calls to these would halt the chain or wait for many blocks, so they get only meaningless parameters
        "anvil_mine",
        "conductor_overrideLeader",
        "debug_setExecutionMode",
        "miner_setGasLimit",
        "miner_setGasPrice",
        "miner_setMaxDASize",
        "admin_setLogLevel",
        "admin_setRecoverMode",
        "admin_setSequencerMaxSafeLag",
        "admin_startSequencer",
    }
)


class FuzzFailure(AssertionError):
    """The server responded to malformed input with an internal error, or not at all."""


class Attacker:
    """An HTTP and WebSocket client that holds the cluster's JWT secret."""

    def __init__(self, session: aiohttp.ClientSession, secret: bytes) -> None:
        self._session = session
        self._secret = secret
        self.head_hash = "0x" + "cd" * 32

    async def fetch_head_hash(self, port: int) -> None:
        """Fetch the hash of the latest block, for use in parameters."""
        raw = b'{"jsonrpc":"2.0","id":1,"method":"eth_getBlockByNumber","params":["latest"]}'
        self.head_hash = orjson.loads((await self.post(port, "/", raw))[1])["result"]["hash"]

    async def post(self, port: int, path: str, body: bytes) -> tuple[int, bytes]:
        """POST `body` and return the status and response body; the status is 0 if the connection was closed."""
        try:
            async with self._session.post(
                f"http://127.0.0.1:{port}{path}", data=BytesIO(body), headers=bearer_header(self._secret, time.time())
            ) as answer:
                return answer.status, await answer.read()
        except aiohttp.ClientError:
            return 0, b""
        except TimeoutError:
            raise FuzzFailure(f"no response to {body[:2_000]!r}") from None

    @asynccontextmanager
    async def websocket(self, port: int, path: str, *protocols: str) -> AsyncIterator[aiohttp.ClientWebSocketResponse]:
        """Open a WebSocket with a valid JWT."""
        async with self._session.ws_connect(
            f"http://127.0.0.1:{port}{path}",
            headers=bearer_header(self._secret, time.time()),
            protocols=protocols,
            timeout=aiohttp.ClientWSTimeout(ws_close=1.0),
            max_msg_size=0,
        ) as opened:
            yield opened


def _random_calls(random: Random, method: str, least: int, most: int, count: int) -> list[dict[str, Any]]:
    calls = []
    for number in range(count):
        if method in generators.VALID_PARAMS and random.random() < 0.7:
            params = generators.mutated_params(random, method)
            calls.append({"jsonrpc": "2.0", "id": number, "method": method, "params": params})
            continue
        many = random.choice((least, most, most, random.randint(least, most), most + 1, max(0, least - 1)))
        many = max(many, 1)  # a call without parameters could be a valid command
        draw = (
            (lambda: random.choice(([], {}, [[]], {"a": 1})))
            if method in DISRUPTIVE_METHODS
            else lambda: generators.random_value(random)
        )
        calls.append({"jsonrpc": "2.0", "id": number, "method": method, "params": [draw() for _ in range(many)]})
    return calls


def _check_response(status: int, raw: bytes, sent: bytes) -> None:
    if status in range(500, 600) and status != 503:
        raise FuzzFailure(f"{status} for {sent[:2_000]!r}")
    try:
        answers = orjson.loads(raw)
    except orjson.JSONDecodeError:
        return
    for answer in answers if isinstance(answers, list) else [answers]:
        error = answer.get("error") if isinstance(answer, dict) else None
        if isinstance(error, dict) and error.get("code") == INTERNAL_ERROR:
            calls = orjson.loads(sent) if sent.startswith(b"[{") and b"[" * 99 not in sent else []
            call = next((each for each in calls if each.get("id") == answer.get("id")), sent[:2_000])
            raise FuzzFailure(f"{error} for {str(call)[:3_000]}")


async def fuzz_methods(attacker: Attacker, port: RpcPort, random: Random, count: int) -> AsyncIterator[None]:
    """Call every method with parameters of the wrong type or number."""
    for method, arity in port.methods.items():
        known_hash = random.choice((attacker.head_hash, attacker.head_hash, "0x" + "ab" * 32))
        sent = generators.encode_json(_random_calls(random, method, arity.minimum, arity.maximum, count), known_hash)
        _check_response(*await attacker.post(port.port, "/", sent), sent)
        yield


async def fuzz_bodies(attacker: Attacker, port: RpcPort, random: Random, count: int) -> AsyncIterator[None]:
    """Send malformed JSON-RPC bodies, and malformed frames to the engine's binary endpoints."""
    for _ in range(count):
        sent = generators.malformed_body(random, _random_calls(random, "eth_chainId", 0, 1, 1))
        _check_response(*await attacker.post(port.port, "/", sent), sent)
        yield
    for path in ROUTES:
        if path in port.paths:
            for _ in range(count):
                sent = random.choice((generators.malformed_msgpack(random), _random_frame(random, commands=True)))
                _check_response(*await attacker.post(port.port, path, sent), path.encode() + b" " + sent)
                yield


async def fuzz_sessions(attacker: Attacker, port: RpcPort, random: Random, count: int) -> AsyncIterator[None]:
    """Send pipelined malformed calls over a WebSocket, including calls to WebSocket-only methods."""
    for method, arity in {"eth_chainId": Arity(0, 1), **port.session_methods}.items():
        calls = _random_calls(random, method, arity.minimum, arity.maximum, count)
        sent = [generators.encode_json(call) for call in calls]
        async with attacker.websocket(port.port, "/") as opened:
            try:
                for each in sent:
                    await opened.send_str(each.decode())
                for each in (generators.malformed_body(random, calls), generators.malformed_msgpack(random)):
                    await opened.send_bytes(each)
            except ConnectionError:
                pass  # closing the connection is a valid response
            message = await _receive_or_none(opened, RESPONSE_S_MAX)
            if message is None:
                raise FuzzFailure(f"no response to {str(calls)[:2_000]}")
            while message is not None and message.type is WSMsgType.TEXT:
                _check_response(200, message.data.encode(), b"\n".join(sent))
                message = await _receive_or_none(opened, PAUSE_S)  # drain the remaining responses
        yield


async def _receive_or_none(opened: aiohttp.ClientWebSocketResponse, s_max: float) -> aiohttp.WSMessage | None:
    try:
        return await opened.receive(s_max)
    except TimeoutError:
        return None


async def fuzz_http_requests(port: int, paths: Sequence[str], random: Random, count: int) -> AsyncIterator[None]:
    """Send malformed, truncated and fragmented HTTP requests."""
    for _ in range(count):
        sent = generators.malformed_request(random, paths)
        answer = await _send_raw(port, sent, random)
        if answer.startswith((b"HTTP/1.1 500", b"HTTP/1.0 500")):
            raise FuzzFailure(f"{answer[:200]!r} for {sent[:2_000]!r}")
        yield


async def _send_raw(port: int, sent: bytes, random: Random) -> bytes:
    """Send raw bytes in one or two pieces, return the response, and close or reset the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    answer = b""
    try:
        half = random.randrange(len(sent) + 1)
        writer.write(sent[:half])
        if random.random() < 0.2:
            return b""
        await asyncio.sleep(0)
        writer.write(sent[half:])
        async with asyncio.timeout(PAUSE_S):
            answer = await reader.read(65_536)
    except TimeoutError, ConnectionError:
        pass
    finally:
        if random.random() < 0.5:
            writer.transport.abort()
        writer.close()
        try:
            await writer.wait_closed()
        except ConnectionError:
            pass
    return answer


def _random_frame(random: Random, *, commands: bool) -> bytes:
    """Return an out-of-order or corrupted frame. `commands` adds the frame types that a conductor sends."""

    def random_int() -> int:
        return random.choice((0, 1, 2, 5, -1, 2**63))

    body = random.choice((generators.malformed_msgpack(random), b"", b"\x96" + b"\xc0" * 6))
    texts = random.choice(("", "00-zz", "\0" * 100, "x" * 100_000))
    flashblock = FlashblockFrame(
        *(random_int(), random_int(), random_int()),
        *(random.randbytes(random.choice((0, 8, 32))) for _ in range(3)),
        *(body_digest(body), texts, body),
    )
    frames: list[Frame] = [
        flashblock,
        HealthFrame(random_int(), texts),
        AnnounceGapFrame(random_int(), random_int(), random_int()),
    ]
    if commands:
        frames += [CommittedFrame(flashblock), SealedFrame(random_int(), random.randbytes(5))]
    raw = encode_frame(random.choice(frames))
    return raw if random.random() < 0.7 else generators.corrupt_bytes(random, raw)


async def fuzz_streams(attacker: Attacker, port: int, random: Random, count: int) -> AsyncIterator[None]:
    """Send unsolicited frames and text to a stream port, with a valid JWT."""
    for _ in range(count):
        path = random.choice(
            ("/ws", "/ws?from=1.0", "/ws?from=0.9", "/ws?from=999999999999", "/ws?announce=1&format=brotli")
        )
        try:
            async with attacker.websocket(
                port, path, *random.choice(((SUBPROTOCOL,), ("x", SUBPROTOCOL), ()))
            ) as opened:
                for _ in range(5):
                    await opened.send_bytes(
                        random.choice((_random_frame(random, commands=False), generators.malformed_msgpack(random)))
                    )
                    await opened.send_str("x" * random.choice((0, 1, 1_000)))
                if random.random() < 0.5:  # also send bytes that are not a WebSocket frame
                    opened._writer.transport.write(random.randbytes(50))
                    opened._writer.transport.close()  # the server could no longer parse a close frame
        except aiohttp.ClientError, ConnectionError:
            pass
        yield


async def fuzz_transaction_link(attacker: Attacker, port: RpcPort, random: Random, count: int) -> AsyncIterator[None]:
    """Send invalid transactions, duplicate numbers and corrupted messages on the transaction link."""
    if PATH not in port.paths:
        return
    for _ in range(count):
        async with attacker.websocket(port.port, PATH) as opened:
            try:
                for _ in range(5):
                    raws = (
                        b"",
                        b"\x02",
                        b"\x02\xc0",
                        b"\xc0",
                        b"\xf8" * 40,
                        b"\x7e\xc0",
                        random.randbytes(200),
                        b"\x02" * 50_000,
                    )
                    batch = [
                        ForwardedTransaction(
                            random.choice((0, 1, -1, 2**63)), random.choice(raws), random.choice((b"", b"\1" * 20)), "x"
                        )
                        for _ in range(random.choice((0, 1, 10, 10, 513)))
                    ]
                    raw = encode(batch)
                    await opened.send_bytes(
                        random.choice(
                            (raw, raw, generators.corrupt_bytes(random, raw), generators.malformed_msgpack(random))
                        )
                    )
                    await opened.send_str("x")
            except ConnectionError:
                pass
        yield


async def fuzz_raft(port: int, password: bytes, context: bytes, random: Random, count: int) -> AsyncIterator[None]:
    """Send garbage to the Raft port, both unauthenticated and over an authenticated channel."""
    credentials = {
        name: Credentials(name, keys_of(password), context) for name in ("zz-guest", "sequencer-0", "z" * 500)
    }
    for _ in range(count):
        name = random.choice(list(credentials))
        channel = Channel(credentials[name], initiator=True)
        hello = channel.take_output()
        if random.random() < 0.3:
            await _send_raw(
                port, random.choice((generators.corrupt_bytes(random, hello), hello + random.randbytes(2_000))), random
            )
            yield
            continue
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        try:
            writer.write(hello)
            async with asyncio.timeout(RESPONSE_S_MAX):
                while channel.peer is None:
                    channel.feed(await reader.read(65_536) or await reader.readexactly(1))
            writer.write(channel.take_output())
            members = random.choice((["sequencer-0"], []))
            protocol = random.choice(([1, 1], [1, 99], [99, 1], [-1, 0]))
            introduction = msgpack.packb(["hi", name, "sequencer-0", members, random.choice((1, 2, -1)), protocol])
            messages = [introduction if random.random() < 0.9 else generators.malformed_msgpack(random)]
            messages += [
                msgpack.packb(_raft_message(random)) if random.random() < 0.8 else generators.malformed_msgpack(random)
                for _ in range(5)
            ]
            for message in messages:
                writer.write(b"".join(channel.encrypt(message)))
            async with asyncio.timeout(PAUSE_S):
                await reader.read(65_536)
        except TimeoutError, OSError, EOFError, ChannelError:
            pass
        finally:
            writer.transport.abort()
        yield


def _raft_message(random: Random) -> dict[str, Any]:
    kinds = (
        "append_entries",
        "request_vote",
        "response_vote",
        "next_node_idx",
        "apply_command",
        "apply_command_response",
        "x",
        1,
    )
    drawn = (None, 0, 1, -1, 2**63, "x", b"x", [], [[1]], {}, True, 0.5)
    message: dict[str, Any] = {"type": random.choice(kinds)}
    for name in (
        "term",
        "commit_index",
        "entries",
        "prevLogIdx",
        "prevLogTerm",
        "last_log_index",
        "last_log_term",
        "command",
        "reset",
        "success",
        "next_node_idx",
        "serialized",
        "transmission",
        "request_id",
        "error",
        "result",
    ):
        if random.random() < 0.7:
            message[name] = random.choice(drawn)
    return message
