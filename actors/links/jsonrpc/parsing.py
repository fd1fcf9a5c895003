"""Reading and validation of untrusted JSON-RPC requests, completed before any method runs."""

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
"""The deepest nesting that orjson can encode; it decodes up to 1024 levels."""


async def read_body(request: web.Request, size_bytes_max: int, reservation: Reservation) -> bytes:
    """Read a request body, charging it to `reservation` as it arrives; raise HTTP 413 if it is too large."""
    body = bytearray()
    try:
        async for chunk in request.content.iter_any():
            body += chunk
            if len(body) > size_bytes_max:
                raise web.HTTPRequestEntityTooLarge(size_bytes_max, len(body))
            reservation.grow(len(chunk))
        return bytes(body)
    finally:
        body.clear()  # an exception would keep this frame, and the buffer, alive until the next garbage collection


def accepts_params(handler: Callable[..., Awaitable[Any]], params: list[Any]) -> bool:
    """Return whether `handler` accepts this many parameters. Checked only after a call fails, to keep calls cheap."""
    try:
        inspect.signature(handler).bind(*params)
    except TypeError:
        return False
    return True


def parse_json(raw: bytes, values_max: int) -> Any:
    """Parse a request body; raise RpcError if it is not JSON, has too many values, or is nested too deeply."""
    marks = raw.translate(None, NON_STRUCTURAL_BYTES)  # a single pass, because the body may contain a whole block
    openings = len(marks) - marks.count(b",")
    if len(marks) > values_max:
        raise RpcError(INVALID_REQUEST, f"request has more than {values_max} values")
    try:
        obj = orjson.loads(raw)
    except orjson.JSONDecodeError:
        raise RpcError(PARSE_ERROR, "parse error") from None
    if openings > ENCODE_DEPTH_MAX and _nests_too_deeply(obj):
        raise RpcError(INVALID_REQUEST, "request is nested too deeply")
    return obj


def encode_bounded(value: Any, name: str, size_bytes_max: int) -> bytes:
    """Encode a parameter as JSON; raise RpcError if it exceeds `size_bytes_max`."""
    text = orjson.dumps(value)
    if len(text) > size_bytes_max:
        raise RpcError(INVALID_PARAMS, f"{name} too large: at most {size_bytes_max} bytes")
    return text


def calls_only(raw: bytes, methods: frozenset[str], values_max: int) -> bool:
    """Return whether a request or batch calls only methods in `methods`."""
    try:
        obj = parse_json(raw, values_max)
    except RpcError:
        return False
    calls = obj if isinstance(obj, list) else [obj]
    return bool(calls) and all(isinstance(call, dict) and call.get("method") in methods for call in calls)


def _nests_too_deeply(obj: Any) -> bool:
    """Return whether `obj` is nested too deeply for orjson to encode, so it could not be forwarded or echoed."""
    try:
        orjson.dumps(obj)
    except TypeError:
        return True
    return False


def sanitize_header(header: str) -> str:
    """Return a header value if it is printable ASCII and thus safe to forward, otherwise an empty string."""
    return header if header.isascii() and header.isprintable() else ""


class HttpLogFilter(logging.LoggerAdapter[logging.Logger]):
    """Adapter for aiohttp's logger that counts malformed or truncated requests instead of logging them."""

    def __init__(self, logger: logging.Logger, on_bad_request: Callable[[], None]) -> None:
        super().__init__(logger, {})
        self._on_bad_request = on_bad_request

    def exception(self, msg: object, *args: object, exc_info: Any = True, **more: Any) -> None:
        """Log an exception from request handling, unless a bad request caused it."""
        if isinstance(exc_info, HttpProcessingError | web.RequestPayloadError | ConnectionError):
            self._on_bad_request()
            strip_exception(exc_info)
        else:
            super().exception(msg, *args, exc_info=exc_info, **more)
