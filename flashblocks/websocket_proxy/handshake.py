"""Parsing of a subscriber's handshake request into API key, filter and message format, or a rejection."""

from typing import Literal, NamedTuple

from flashblocks.websocket_proxy.filters import PROGRESS_PARAMETER, Filter, InvalidFilter, parse_filter
from flashblocks.websocket_proxy.limits import ConnectionLimits, Rejection
from flashblocks.wire.frames import FRAME_SUBPROTOCOLS

Format = Literal["text", "binary", "brotli", "frame"]

subprotocols: dict[str, Format] = {
    **dict.fromkeys(FRAME_SUBPROTOCOLS.names, "frame"),
    "flashblocks.json.v1": "text",
    "flashblocks.json-binary.v1": "binary",
    "flashblocks.json-brotli.v1": "brotli",
}
"""Message format by WebSocket subprotocol. A client that offers none gets the configured default format."""

formats: dict[str, Format] = {"text": "text", "binary": "binary", "brotli": "brotli"}


class StreamRequest(NamedTuple):
    """The stream that a client requests, parsed before any connection limit is checked."""

    key: str | None
    filter: Filter | None
    format: Format | None
    """The format requested with `?format=`, or None for the default. A subprotocol overrides both."""
    announcements: bool
    """Whether the client wants gap and rewind announcements in addition to flashblocks (`?announce=true`)."""
    progress: bool = False
    """Whether the client wants to learn of blocks that its filter rejects; see `PROGRESS_PARAMETER`."""


def parse_stream_request(
    path: str, parameters: dict[str, str], limits: ConnectionLimits, *, public: bool
) -> StreamRequest | Rejection:
    """Parse the path and query parameters of a handshake request.

    `/ws` exists if no API keys are configured or `public` is set. `/ws/{key}` and `/ws/{key}/filter` exist only with
    keys. A filter may also be given in the query of `/ws` itself.
    """
    parts = path.strip("/").split("/")
    if parts[0] != "ws" or len(parts) > 3 or (len(parts) == 3 and parts[2] != "filter"):
        return Rejection(404, "not found")
    key = parts[1] if len(parts) > 1 else None
    if key is None and limits.has_keys and not public:
        return Rejection(404, "not found")
    if key is not None and not limits.has_keys:
        return Rejection(404, "not found")
    wanted = parameters.get("format")
    if wanted is not None and wanted not in formats:
        return Rejection(400, "format must be one of " + ", ".join(formats))
    try:
        stream_filter = parse_filter(parameters)
    except InvalidFilter as error:
        return Rejection(400, str(error))
    announcements = parameters.get("announce", "") in ("1", "true")
    progress = parameters.get(PROGRESS_PARAMETER) == "true"
    return StreamRequest(key, stream_filter, formats[wanted] if wanted is not None else None, announcements, progress)


def pick_subprotocol(offered: list[str]) -> str | None:
    """Return the first offered subprotocol that the proxy supports, or None, which is not an error."""
    return next((name for name in offered if name in subprotocols), None)
