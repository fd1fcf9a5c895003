"""Requests of strangers, read so that whatever is wrong with them is known before anything is done."""

from __future__ import annotations

import inspect
import logging
from collections.abc import Awaitable, Callable
from typing import Any

import orjson
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from flashblocks.actors.links.memory_budget import Reservation, strip_exception
from flashblocks.wire.jsonrpc import INVALID_PARAMS, INVALID_REQUEST, PARSE_ERROR, RpcError

NON_STRUCTURAL_BYTES = bytes(set(range(256)) - set(b"[{,"))
ENCODE_DEPTH_MAX = 254
"""Of what orjson writes; it reads 1024."""


async def read_body(request: web.Request, size_bytes_max: int, reservation: Reservation) -> bytes:
    """The whole body, weighed as it comes; raises aiohttp's answer 413 for one that is too large."""
    body = bytearray()
    try:
        async for chunk in request.content.iter_any():
            body += chunk
            if len(body) > size_bytes_max:
                raise web.HTTPRequestEntityTooLarge(size_bytes_max, len(body))
            reservation.grow(len(chunk))
        return bytes(body)
    finally:
        body.clear()  # who gives up leaves an exception that holds this frame until the collector comes


def accepts_params(handler: Callable[..., Awaitable[Any]], params: list[Any]) -> bool:
    """Whether it can be called with so many; asked when a call has failed, so that the others cost nothing more."""
    try:
        inspect.signature(handler).bind(*params)
    except TypeError:
        return False
    return True


def parse_json(raw: bytes, values_max: int) -> Any:
    """The JSON of a request; raises RpcError for what is none, or would be too much in memory or for our encoder."""
    marks = raw.translate(None, NON_STRUCTURAL_BYTES)  # one pass: a whole block may be in it
    openings = len(marks) - marks.count(b",")
    if len(marks) > values_max:
        raise RpcError(INVALID_REQUEST, f"request has more than {values_max} values")
    try:
        obj = orjson.loads(raw)
    except orjson.JSONDecodeError:
        raise RpcError(PARSE_ERROR, "parse error") from None
    if openings > ENCODE_DEPTH_MAX and _nests_too_deeply(obj):
        raise RpcError(INVALID_REQUEST, "nested too deeply")
    return obj


def encode_bounded(value: Any, name: str, size_bytes_max: int) -> bytes:
    """A parameter as JSON; raises RpcError for one that is too large."""
    text = orjson.dumps(value)
    if len(text) > size_bytes_max:
        raise RpcError(INVALID_PARAMS, f"{name} too large: at most {size_bytes_max} bytes")
    return text


def calls_only(raw: bytes, methods: frozenset[str], values_max: int) -> bool:
    """Whether a request or batch calls nothing but these methods."""
    try:
        obj = parse_json(raw, values_max)
    except RpcError:
        return False
    calls = obj if isinstance(obj, list) else [obj]
    return bool(calls) and all(isinstance(call, dict) and call.get("method") in methods for call in calls)


def _nests_too_deeply(obj: Any) -> bool:
    """Whether parsed JSON has more levels than our encoder writes: it could be neither passed on nor said back."""
    try:
        orjson.dumps(obj)
    except TypeError:
        return True
    return False


def sanitize_header(header: str) -> str:
    """A header that others are told in turn; one that could not be sent again counts as absent."""
    return header if header.isascii() and header.isprintable() else ""


class HttpLogFilter(logging.LoggerAdapter[logging.Logger]):
    """aiohttp's log without what is no news of ours: requests that are no HTTP, or end before their body does."""

    def __init__(self, logger: logging.Logger, on_bad_request: Callable[[], None]) -> None:
        super().__init__(logger, {})
        self._on_bad_request = on_bad_request

    def exception(self, msg: object, *args: object, exc_info: Any = True, **more: Any) -> None:
        """An exception out of a request."""
        if isinstance(exc_info, HttpProcessingError | web.RequestPayloadError | ConnectionError):
            self._on_bad_request()
            strip_exception(exc_info)
        else:
            super().exception(msg, *args, exc_info=exc_info, **more)
