"""A stand-in for upstream's rollup-boost 0.7.17, with the behaviour that matters to a conductor.

It has upstream's defaults, and `tests/upstream/test_contract.py` compares it with the real program.

It validates no flashblock, starts anew with every forkchoice update, and drops our extensions of the Engine API.
`getPayload` returns what it has streamed if the execution client accepts that, and otherwise that client's own block.
With `--external-state-root`, it returns the block that the client builds from the streamed transactions instead.
Every request and response of the Engine API is limited to 10 MiB, and every call of a client to one second.
"""

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import CallRules, Method, Probes
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rollup_boost.settings import Settings
from flashblocks.chaos.simulation.upstream_client import FORKCHOICE, NEW_PAYLOAD, ZERO_HASH, body_bytes
from flashblocks.wire.assembly import assemble
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.engine import INVALID, VALID, Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.flashblock_json import decode_json, encode_json
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.hexadecimal import data, to_bytes, to_int
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND, RpcError
from flashblocks.wire.payload_id import payload_id

CLIENT_ERROR: Final = 13
REQUEST_TOO_BIG: Final = -32007
RESPONSE_TOO_BIG: Final = -32008
BODY_BYTES_MAX: Final = 10 * 1024 * 1024
HEALTH_CHECK_INTERVAL_S: Final = 60.0
HEAD_AGE_S_MAX: Final = 10.0
SEND_TRANSACTION: Final = "eth_sendRawTransaction"


class UpstreamRollupBoost:
    """One process. With `hides_hashes`, its builder computes no state roots, and it has `--external-state-root`."""

    def __init__(self, settings: Settings, platform: Platform, *, hides_hashes: bool) -> None:
        self._now = platform.schedule_time
        self._mode = "enabled"
        self._hides_hashes = hides_hashes
        self._l2 = platform.rpc_client(settings.l2_url, timeout_s=settings.l2_timeout_ms / 1000)
        self._builder = platform.rpc_client(settings.builder_url, timeout_s=settings.builder_timeout_ms / 1000)
        self._tasks = Tasks()
        self._health = 200
        self._payload_id = self._parent_hash = b""
        self._build_params: tuple[Any, ...] = ()
        self._flashblocks: list[Flashblock] = []
        methods = {FORKCHOICE: self._forkchoice_updated, NEW_PAYLOAD: self._new_payload}
        methods |= {name: partial(self._get_payload, name) for name in ("engine_getPayloadV4", "engine_getPayloadV5")}
        unchecked: Any = platform
        self._server = unchecked.rpc_server(
            "",
            settings.engine_port,
            {name: partial(_serve, name, method) for name, method in methods.items()},
            probes=lambda: Probes(health=(self._health, "")),
            rules=CallRules(fallback=self._forward),
        )
        self._server.accepts_batches = False
        debug_methods = {"debug_getExecutionMode": self._get_mode, "debug_setExecutionMode": self._set_mode}
        self._debug_server = unchecked.rpc_server("", settings.debug_port, debug_methods)
        self._stream = unchecked.frame_server("", settings.ws_port)
        self._stream.speaks_frames = False
        self._builder_stream = platform.frame_client(settings.builder_ws_url, self._on_frame, on_foreign=self._on_json)

    async def start(self) -> None:
        """Bind the ports, and connect to the builder."""
        for part in (self._server, self._debug_server, self._stream, self._builder_stream):
            await part.start()

    async def run(self) -> None:
        """Check the age of both clients' heads, at once and then periodically."""
        while True:
            if not await self._has_recent_head(self._l2):
                self._health = 503
            else:
                self._health = 200 if self._mode == "disabled" or await self._has_recent_head(self._builder) else 206
            await asyncio.sleep(HEALTH_CHECK_INTERVAL_S)

    async def _has_recent_head(self, client: RpcClient) -> bool:
        head = await _try(_call(client, "eth_getBlockByNumber", "latest", False))
        return head is not None and self._now() - to_int(head["timestamp"]) <= HEAD_AGE_S_MAX

    async def _get_mode(self) -> dict[str, str]:
        return {"execution_mode": self._mode}

    async def _set_mode(self, request: dict[str, str]) -> dict[str, str]:
        self._mode = request["execution_mode"]
        return request

    async def _forward(self, method: str, params: list[Any]) -> Any:
        if method.startswith("engine_"):
            raise RpcError(METHOD_NOT_FOUND, "Method not found")
        if method.startswith(SEND_TRANSACTION):
            self._notify_builder(method, *params)
        return await _call(self._l2, method, *params)

    def _notify_builder(self, method: str, *params: Any) -> None:
        if self._mode != "disabled" or method.startswith(SEND_TRANSACTION):
            self._tasks.spawn(_try(_call(self._builder, method, *params)))

    def _on_frame(self, frame: Frame) -> None:
        if isinstance(frame, FlashblockFrame):
            text = encode_json(flashblock := decode_body(frame.body))
            self._on_flashblock(flashblock, as_subblock(text) if self._hides_hashes else text)

    def _on_json(self, message: str | bytes) -> None:
        """Handle a flashblock of op-rbuilder. Without state roots it still sends a hash, which belongs to no block."""
        flashblock = sent = decode_json(message)
        if self._hides_hashes:
            diff = msgspec.structs.replace(sent.diff, state_root=ZERO_HASH, block_hash=sent.diff.state_root)
            sent = msgspec.structs.replace(sent, diff=diff)
        self._on_flashblock(flashblock, encode_json(sent))

    def _on_flashblock(self, flashblock: Flashblock, text: bytes) -> None:
        if (flashblock.payload_id, flashblock.index) == (self._payload_id, len(self._flashblocks)):
            self._flashblocks.append(flashblock)
            self._stream.publish(text.decode())

    async def _forkchoice_updated(self, state: Any, attributes: Any = None) -> Any:
        forkchoice = msgspec.structs.replace(ForkchoiceState.from_json(state), era=0)
        if attributes is None:
            self._notify_builder(FORKCHOICE, forkchoice.to_json(), None)
            return await self._call_l2(FORKCHOICE, forkchoice.to_json(), None)
        wanted = msgspec.structs.replace(PayloadAttributes.from_json(attributes), era=0)
        params = forkchoice.to_json(), wanted.to_json()
        if wanted.no_tx_pool or self._mode == "disabled":
            return await self._call_l2(FORKCHOICE, *params)
        self._payload_id, self._flashblocks = payload_id(forkchoice.head, wanted), []
        self._parent_hash = forkchoice.head
        self._build_params = params
        calls = self._call_l2(FORKCHOICE, *params), _try(_call(self._builder, FORKCHOICE, *params))
        return (await asyncio.gather(*calls))[0]

    async def _new_payload(self, *params: Any) -> Any:
        if to_bytes(params[0]["parentHash"]) == self._parent_hash:
            self._parent_hash = b""  # getPayload no longer asks the builder, but the stream goes on
        self._notify_builder(NEW_PAYLOAD, *params)
        return await self._call_l2(NEW_PAYLOAD, *params)

    async def _get_payload(self, method: str, identifier: str) -> Any:
        own, built = await asyncio.gather(self._call_l2(method, identifier), self._builder_payload(method, identifier))
        self._health = 206 if built is None and self._mode != "disabled" else 200
        return own if built is None or self._mode == "dry_run" else built

    async def _builder_payload(self, method: str, identifier: str) -> Any:
        if to_bytes(identifier) != self._payload_id or not self._parent_hash or self._mode == "disabled":
            return None
        flashblocks, self._flashblocks = self._flashblocks, []
        state, attributes = self._build_params
        ending = _try(_call(self._builder, method, identifier))
        if flashblocks:
            self._tasks.spawn(ending)
            response = assemble(flashblocks).to_get_payload_response(int(method[-1]))
        elif (response := await ending) is None:
            return None
        envelope = Envelope.from_json(response)
        if self._hides_hashes:  # nothing compares the client's results with the builder's
            forced = {"transactions": [data(raw) for raw in envelope.payload.transactions], "noTxPool": True}
            started = await _try(_call(self._l2, FORKCHOICE, state, attributes | forced))
            return started and await _try(_call(self._l2, method, started["payloadId"]))
        params: Any = envelope.payload.to_json(), [], data(envelope.parent_beacon_block_root), []
        status = await _try(_call(self._l2, NEW_PAYLOAD, *params))
        return response if status is not None and status["status"] == VALID else None

    async def _call_l2(self, method: str, *params: Any) -> Any:
        try:
            return await _call(self._l2, method, *params)
        except RpcError:
            self._health = 503
            raise


async def _serve(name: str, method: Method, *params: Any) -> Any:
    if body_bytes(name, params) > BODY_BYTES_MAX:
        raise RpcError(REQUEST_TOO_BIG, "Request is too big")
    if body_bytes("", response := await method(*params)) > BODY_BYTES_MAX:
        raise RpcError(RESPONSE_TOO_BIG, "Response is too big")
    return response


def _check_size(method: str, size_bytes: int) -> None:
    if method.startswith("engine_") and size_bytes > BODY_BYTES_MAX:  # other calls are only proxied
        raise RpcError(CLIENT_ERROR, "The request body was too large")


async def _call(client: RpcClient, method: str, *params: Any) -> Any:
    _check_size(method, body_bytes(method, params))
    try:
        response = await client.call(method, *params)
    except RpcRejected as error:
        raise RpcError(error.code, error.message, error.data) from None
    except RpcNoResponse as error:
        raise RpcError(CLIENT_ERROR, str(error)) from None
    _check_size(method, body_bytes("", response))
    if method in (FORKCHOICE, NEW_PAYLOAD) and response.get("payloadStatus", response)["status"] == INVALID:
        raise RpcError(CLIENT_ERROR, f"Invalid payload: {INVALID}")
    return response


async def _try(call: Coroutine[Any, Any, Any]) -> Any:
    with suppress(RpcError):
        return await call
    return None
