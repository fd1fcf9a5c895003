"""A stand-in for upstream's rollup-boost 0.7.17, with the behaviour that matters to a conductor.

It validates no flashblock, starts anew with every forkchoice update, and drops our extensions of the Engine API.
`getPayload` returns what it has streamed if the execution client accepts that, and otherwise that client's own block.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from flashblocks.actors.component.tasks import Tasks
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.actors.links.jsonrpc.server import Probes
from flashblocks.actors.links.platform import Platform
from flashblocks.actors.rollup_boost.settings import Settings
from flashblocks.wire.assembly import assemble
from flashblocks.wire.dialects import as_subblock
from flashblocks.wire.engine import INVALID, VALID, Envelope, ForkchoiceState, PayloadAttributes
from flashblocks.wire.flashblock import Flashblock, decode_body
from flashblocks.wire.flashblock_json import encode_json
from flashblocks.wire.frames import FlashblockFrame, Frame
from flashblocks.wire.hexadecimal import data, to_bytes
from flashblocks.wire.jsonrpc import RpcError
from flashblocks.wire.payload_id import payload_id

CLIENT_ERROR: Final = 13
FORKCHOICE: Final = "engine_forkchoiceUpdatedV3"
NEW_PAYLOAD: Final = "engine_newPayloadV4"


class UpstreamRollupBoost:
    """One process. With `hides_hashes`, it streams Subblocks, as in front of a builder that computes no state roots."""

    def __init__(self, settings: Settings, platform: Platform, *, hides_hashes: bool) -> None:
        self._settings = settings
        self._hides_hashes = hides_hashes
        self._l2 = platform.rpc_client(settings.l2_url, timeout_s=settings.l2_timeout_ms / 1000)
        self._builder = platform.rpc_client(settings.builder_url, timeout_s=settings.builder_timeout_ms / 1000)
        self._tasks = Tasks()
        self._health = 200
        self._payload_id = b""
        self._flashblocks: list[Flashblock] = []
        methods = {FORKCHOICE: self._forkchoice_updated, NEW_PAYLOAD: self._new_payload}
        methods |= {name: partial(self._get_payload, name) for name in ("engine_getPayloadV4", "engine_getPayloadV5")}
        unchecked: Any = platform
        self._server = unchecked.rpc_server(
            "",
            settings.engine_port,
            methods,
            probes=lambda: Probes(health=(self._health, "")),
            fallback=lambda method, params: _call(self._l2, method, *params),
        )
        self._stream = unchecked.frame_server("", settings.ws_port)
        self._stream.speaks_frames = False
        self._builder_stream = platform.frame_client(settings.builder_ws_url, self._on_frame)

    async def start(self) -> None:
        """Bind the ports, and connect to the builder."""
        for part in (self._server, self._stream, self._builder_stream):
            await part.start()

    async def run(self) -> None:
        """Check both clients at the configured interval."""
        while True:
            await asyncio.sleep(self._settings.health_check_interval_s)
            l2, builder = [await _try(_call(each, "eth_blockNumber")) for each in (self._l2, self._builder)]
            self._health = 503 if l2 is None else 206 if builder is None else 200

    def _on_frame(self, frame: Frame) -> None:
        if not isinstance(frame, FlashblockFrame):
            return
        if (frame.payload_id, frame.index) == (self._payload_id, len(self._flashblocks)):
            self._flashblocks.append(decode_body(frame.body))
            text = encode_json(self._flashblocks[-1])
            self._stream.publish((as_subblock(text) if self._hides_hashes else text).decode())

    async def _forkchoice_updated(self, state: Any, attributes: Any = None) -> Any:
        forkchoice = msgspec.structs.replace(ForkchoiceState.from_json(state), era=0)
        if attributes is None:
            self._tasks.spawn(_try(_call(self._builder, FORKCHOICE, forkchoice.to_json(), None)))
            return await self._call_l2(FORKCHOICE, forkchoice.to_json(), None)
        wanted = msgspec.structs.replace(PayloadAttributes.from_json(attributes), era=0)
        params = forkchoice.to_json(), wanted.to_json()
        if wanted.no_tx_pool:
            return await self._call_l2(FORKCHOICE, *params)
        self._payload_id, self._flashblocks = payload_id(forkchoice.head, wanted), []
        calls = self._call_l2(FORKCHOICE, *params), _try(_call(self._builder, FORKCHOICE, *params))
        return (await asyncio.gather(*calls))[0]

    async def _new_payload(self, *params: Any) -> Any:
        self._tasks.spawn(_try(_call(self._builder, NEW_PAYLOAD, *params)))
        return await self._call_l2(NEW_PAYLOAD, *params)

    async def _get_payload(self, method: str, identifier: str) -> Any:
        own, built = await asyncio.gather(self._call_l2(method, identifier), self._builder_payload(method, identifier))
        self._health = 206 if built is None else 200
        return built or own

    async def _builder_payload(self, method: str, identifier: str) -> Any:
        if to_bytes(identifier) != self._payload_id:
            return None
        flashblocks, self._flashblocks = self._flashblocks, []
        ending = _try(_call(self._builder, method, identifier))
        if flashblocks:
            self._tasks.spawn(ending)
            response = assemble(flashblocks).to_get_payload_response(int(method[-1]))
        elif (response := await ending) is None:
            return None
        envelope = Envelope.from_json(response)
        params: Any = envelope.payload.to_json(), [], data(envelope.parent_beacon_block_root), []
        status = await _try(_call(self._l2, NEW_PAYLOAD, *params))
        return response if status is not None and status["status"] == VALID else None

    async def _call_l2(self, method: str, *params: Any) -> Any:
        try:
            return await _call(self._l2, method, *params)
        except RpcError:
            self._health = 503
            raise


async def _call(client: RpcClient, method: str, *params: Any) -> Any:
    try:
        response = await client.call(method, *params)
    except RpcRejected as error:
        raise RpcError(error.code, error.message, error.data) from None
    except RpcNoResponse as error:
        raise RpcError(CLIENT_ERROR, str(error)) from None
    if method in (FORKCHOICE, NEW_PAYLOAD) and response.get("payloadStatus", response)["status"] == INVALID:
        raise RpcError(CLIENT_ERROR, "Invalid payload")
    return response


async def _try(call: Coroutine[Any, Any, Any]) -> Any:
    with suppress(RpcError):
        return await call
    return None
