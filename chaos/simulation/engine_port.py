"""The Engine API port of a simulated execution client: a minimal version of the real client's Engine API."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgpack

from flashblocks.chaos.simulation.blocks import Block
from flashblocks.execution.primitives.rlp import decode_list
from flashblocks.wire.engine import Envelope, ForkchoiceState, PayloadAttributes, PayloadStatus
from flashblocks.wire.frames import (
    APPLY_PATH,
    FALLBACK_BUILD_PATH,
    PAYLOAD_PATH,
    FlashblockFrame,
    Frame,
    decode_frame,
    encode_frame,
)
from flashblocks.wire.hexadecimal import data, quantity, to_bytes, to_int
from flashblocks.wire.jsonrpc import METHOD_NOT_FOUND, SERVER_ERROR, RpcError

Client = Any
"""An execution client from `flashblocks.chaos.simulation.execution`."""
ENGINE_PORT = "8551"
ENVELOPE_CACHE_MAX = 256
FRAME_CACHE_MAX = 256
DEPOSIT_INPUT_FIELD = 7

_envelopes: dict[tuple[str, str, str], Envelope] = {}
_frames: dict[bytes, Frame] = {}
"""Decode caches shared by all simulated clients. A block's hash, or a frame's bytes, fully determine the result."""


class EnginePort:
    """Serves the Engine API, the few `eth_` methods called on that port, and this project's binary endpoints."""

    def __init__(self, client: Client) -> None:
        self._methods = _methods_of(client)

    def __call__(self, kind: str, method: str, params: Sequence[Any] = (), caller: object = None) -> Any:
        """Dispatch a request synchronously. Raises RpcError for an unknown method."""
        if kind == "probe":
            return 200, "OK"
        handler = self._methods.get(method)
        if handler is None:
            raise RpcError(METHOD_NOT_FOUND, f"the method {method} does not exist/is not available")
        return handler(*params)


def _methods_of(client: Client) -> dict[str, Callable[..., Any]]:
    methods: dict[str, Callable[..., Any]] = {
        "engine_forkchoiceUpdatedV3": partial(_forkchoice, client),
        "eth_getBlockByNumber": partial(_block, client),
        "eth_getBalance": partial(_balance, client),
        APPLY_PATH: partial(_apply, client),
    }
    methods |= {f"engine_newPayloadV{version}": partial(_new_payload, client) for version in (3, 4)}
    methods |= {f"engine_getPayloadV{version}": partial(_get_payload, client, version) for version in (3, 4, 5)}
    if hasattr(client, "build_fallback_flashblock"):
        methods |= {
            FALLBACK_BUILD_PATH: partial(_build_fallback_flashblock, client),
            PAYLOAD_PATH: partial(_flashblocks, client),
        }
    return methods


def _forkchoice(client: Client, state: Any, attributes: Any = None) -> dict[str, Any]:
    parsed = None if attributes is None else PayloadAttributes.from_json(attributes)
    status, payload_id = client.forkchoice(ForkchoiceState.from_json(state).head, parsed)
    identifier = None if payload_id is None else data(payload_id)
    return {"payloadStatus": PayloadStatus(status).to_json(), "payloadId": identifier}


def _new_payload(client: Client, payload: Any, _: Any, root: Any, *__: Any) -> dict[str, Any]:
    key = payload["blockHash"], payload["parentHash"], payload["blockNumber"]
    envelope = _envelopes.get(key)
    if envelope is None:
        envelope = Envelope.from_json({"executionPayload": payload, "parentBeaconBlockRoot": root})
        _envelopes[key] = envelope
        if len(_envelopes) > ENVELOPE_CACHE_MAX:
            del _envelopes[next(iter(_envelopes))]
    return PayloadStatus(client.new_payload(envelope)).to_json()


def _get_payload(client: Client, version: int, payload_id: str) -> dict[str, Any]:
    envelope: Envelope = client.get_payload(to_bytes(payload_id))
    return envelope.to_get_payload_response(version)


def _block(client: Client, tag: str, _: bool = False) -> dict[str, Any] | None:
    if tag in ("safe", "finalized"):
        raise RpcError(SERVER_ERROR, f"{tag} block not found")
    block: Block = client.latest() if tag == "latest" else client.block(to_int(tag))
    raw = block.transactions
    first = [{"type": quantity(raw[0][0]), "input": data(_input_of(raw[0]))}] if raw else []
    return {
        "number": quantity(block.number),
        "hash": data(block.hash),
        "parentHash": data(block.parent_hash),
        "timestamp": quantity(block.timestamp),
        "transactions": first,
    }


def _balance(client: Client, _: str, block: str | dict[str, str]) -> str:
    """Answer the conductor's probe for a state. A model has no balances, and can build on every block that it has."""
    client.block(to_int(block) if isinstance(block, str) else to_bytes(block["blockHash"]))
    return quantity(0)


def _input_of(deposit: bytes) -> bytes:
    found = decode_list(deposit[1:])[DEPOSIT_INPUT_FIELD]
    assert isinstance(found, bytes)
    return found


def _apply(client: Client, body: bytes) -> bytes:
    frame = _frames.get(body)
    if frame is None:
        frame = _frames[body] = decode_frame(body)
        if len(_frames) > FRAME_CACHE_MAX:
            del _frames[next(iter(_frames))]
    assert isinstance(frame, FlashblockFrame)
    status, expected_index, error = client.apply_flashblock(frame)
    response: bytes = msgpack.packb({"status": status.value, "expected_index": expected_index, "error": error})
    return response


def _build_fallback_flashblock(client: Any, body: bytes) -> bytes:
    frame, _ = client.build_fallback_flashblock(*msgpack.unpackb(body))
    return encode_frame(frame)


def _flashblocks(client: Any, payload_id: bytes) -> bytes:
    response: bytes = msgpack.packb([encode_frame(frame) for frame, _ in client.payload_as_flashblocks(payload_id)])
    return response
