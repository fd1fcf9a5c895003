"""Split a fork endpoint's HTTP response into results and classified failures, and keep API keys out of their texts.

Providers agree on few error codes. Failures are recognized by the messages of geth, reth, erigon, nethermind, anvil and
the large providers, most specific first.
"""

import enum
import re
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import orjson

from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.urls import redact_secrets

QUOTE_LENGTH_MAX: Final = 300
LIMIT_EXCEEDED: Final = -32005


class FailureKind(enum.Enum):
    """Why a call to an endpoint failed. The value is the text shown to the user."""

    RATE_LIMITED = "rate limit exceeded"
    DOWN = "endpoint unavailable"
    UNREACHABLE = "cannot connect"
    WRONG_URL = "not a JSON-RPC endpoint; check the URL"
    LAGGING = "endpoint does not have the block"
    STATE_PRUNED = "endpoint has pruned the block's state"
    BATCH_TOO_LARGE = "batch too large"
    BLOCK_HASH_UNSUPPORTED = "endpoint does not accept the parameters"
    METHOD_UNSUPPORTED = "method not supported"
    UNAUTHORIZED = "access denied; check the API key in the URL and the provider's plan"
    CALL_FAILED = "call failed"
    """The call itself reverted or asked for too much, which says nothing about the endpoint."""
    REJECTED = "request rejected"


class Failure(NamedTuple):
    """A failed call. `text` and `error`, the endpoint's own JSON-RPC error if it sent one, contain no API key."""

    kind: FailureKind
    text: str
    error: RpcError | None = None
    retry_after_s: float = 0.0


class HttpResponse(NamedTuple):
    """An endpoint's response. `retry_after_s` is its Retry-After header."""

    status: int
    body: bytes
    retry_after_s: float = 0.0


_MESSAGE_REGEXES: Final = (
    (FailureKind.CALL_FAILED, r"revert|out of gas|insufficient funds|execution aborted|vm execution error"),
    (
        FailureKind.RATE_LIMITED,
        r"rate.?limit|too many requests(?! in)|throttl|compute units|credits|quota|request (limit|rate|count)"
        r"|(requests?|calls?|units|\d) ?(per |/|a )(sec|min)|\brps\b",
    ),
    (FailureKind.BATCH_TOO_LARGE, r"batch"),
    (
        FailureKind.CALL_FAILED,
        r"\brange|\bresults\b|\blogs?\b|response (size|is too|too)|query (timeout|exceeds)|\bgas\b|too many blocks",
    ),
    (FailureKind.RATE_LIMITED, r"limit (exceeded|reached)|capacity|per second|exceeded.*units"),
    (
        FailureKind.STATE_PRUNED,
        r"missing trie node|state .*(not available|unavailable|histor|pruned)|pruned|archive|old data not available"
        r"|distance to target block|historical state|no state available|state histor|block is too old|world state",
    ),
    (
        FailureKind.METHOD_UNSUPPORTED,
        r"method.*(not (found|available|supported|allowed|exist|whitelisted)|disabled)|unsupported",
    ),
    (
        FailureKind.LAGGING,
        r"header not found|unknown block|block not found|header for hash|not find block|resource not found",
    ),
    (
        FailureKind.DOWN,
        r"backend|upstream|unavailable|time(d )?.?out|deadline|try again|retry|temporar|overload|busy|gateway"
        r"|internal (server )?error|connection (reset|refused|closed)",
    ),
    (
        FailureKind.BLOCK_HASH_UNSUPPORTED,
        r"unmarshal|invalid (argument|type|param|block)|expected|deserializ|did not match|hex string",
    ),
    (FailureKind.UNAUTHORIZED, r"unauthori[sz]ed|forbidden|api.?key|authenticat|access denied|invalid project"),
)
_PATTERNS: Final = tuple((kind, re.compile(words, re.IGNORECASE)) for kind, words in _MESSAGE_REGEXES)
_CODE_KINDS: Final = {
    429: FailureKind.RATE_LIMITED,
    LIMIT_EXCEEDED: FailureKind.RATE_LIMITED,
    -32016: FailureKind.RATE_LIMITED,
    -32602: FailureKind.BLOCK_HASH_UNSUPPORTED,
}
_HTTP_STATUS_KINDS: Final = {
    **dict.fromkeys((301, 302, 303, 307, 308, 404, 405), FailureKind.WRONG_URL),
    **dict.fromkeys((401, 402, 403, 407), FailureKind.UNAUTHORIZED),
    408: FailureKind.DOWN,
    413: FailureKind.BATCH_TOO_LARGE,
    429: FailureKind.RATE_LIMITED,
}
_REVERTED: Final = 3
_METHOD_NOT_FOUND: Final = -32601
_NOT_SERVED: Final = (FailureKind.RATE_LIMITED, FailureKind.BATCH_TOO_LARGE, FailureKind.DOWN)
_BATCH_REJECTIONS: Final = (
    FailureKind.REJECTED,
    FailureKind.CALL_FAILED,
    FailureKind.METHOD_UNSUPPORTED,
    FailureKind.BLOCK_HASH_UNSUPPORTED,
)
"""As the only answer to a whole batch, these mean that the endpoint does not take such a batch."""


def classify_failure(text: str, *, status: int = 200, code: int = 0) -> FailureKind:
    """Classify an error by its message, or else by its JSON-RPC code or HTTP status."""
    if code == _REVERTED:
        return FailureKind.CALL_FAILED
    if code == _METHOD_NOT_FOUND:
        return FailureKind.METHOD_UNSUPPORTED
    kind = next((kind for kind, pattern in _PATTERNS if pattern.search(text)), None)
    if 429 in (status, code) and kind not in (FailureKind.CALL_FAILED, FailureKind.BATCH_TOO_LARGE):
        return FailureKind.RATE_LIMITED
    by_status = _HTTP_STATUS_KINDS.get(status, FailureKind.DOWN if status >= 500 else FailureKind.REJECTED)
    return kind or _CODE_KINDS.get(code, by_status)


def split_response(response: HttpResponse, calls: int, urls: Sequence[str]) -> list[Any]:
    """Return the result or the `Failure` of each call of a request, whose ids are 0, 1, …"""
    try:
        reply = orjson.loads(response.body)
    except orjson.JSONDecodeError:
        reply = None
    if isinstance(reply, dict) and calls == 1:
        return [_outcome(reply, response, urls)]
    if not isinstance(reply, list):
        failure = _failure(reply, response, urls) if isinstance(reply, dict) else _http_failure(response, urls)
        if calls > 1 and failure.kind in _BATCH_REJECTIONS:
            failure = failure._replace(kind=FailureKind.BATCH_TOO_LARGE)
        return [failure] * calls
    items = [item for item in reply if isinstance(item, dict)]
    by_id = {item["id"]: _outcome(item, response, urls) for item in items if type(item.get("id")) is int}
    # A call without an answer shares the fate of an error without an id, or of the one error that geth sends.
    errors = [_failure(item, response, urls) for item in items if type(item.get("id")) is not int]
    errors += [outcome for outcome in by_id.values() if isinstance(outcome, Failure)]
    unanswered = errors[0] if errors else Failure(FailureKind.DOWN, "the response omits a call")
    return [by_id.get(number, unanswered) for number in range(calls)]


def was_served(outcome: Any) -> bool:
    """Return whether a call with this result or `Failure` got past the endpoint's limits."""
    if not isinstance(outcome, Failure):
        return True
    return outcome.error is not None and outcome.kind not in _NOT_SERVED


def _outcome(item: dict[str, Any], response: HttpResponse, urls: Sequence[str]) -> Any:
    return item["result"] if "result" in item and item.get("error") is None else _failure(item, response, urls)


def _failure(item: dict[str, Any], response: HttpResponse, urls: Sequence[str]) -> Failure:
    found = item.get("error") or item  # Infura omits the envelope
    fields = found if isinstance(found, dict) else {"message": found}
    if "message" not in fields and "code" not in fields:
        return _http_failure(response, urls)
    code = fields["code"] if type(fields.get("code")) is int else SERVER_ERROR
    message = str(fields.get("message", ""))
    details = fields.get("data")
    is_revert_data = isinstance(details, str) and details.startswith("0x")
    kind = FailureKind.CALL_FAILED if is_revert_data else classify_failure(message, status=response.status, code=code)
    error = RpcError(code, redact_secrets(message, urls), details if is_revert_data else _redact_json(details, urls))
    return Failure(kind, _quote(error.message or f"error {code}", response), error, response.retry_after_s)


def _http_failure(response: HttpResponse, urls: Sequence[str]) -> Failure:
    """Return the failure for a response that is not JSON-RPC, such as a load balancer's page."""
    page = redact_secrets(response.body[: 64 * QUOTE_LENGTH_MAX].decode(errors="replace"), urls)
    text = re.sub(r"<[^<>]*>", " ", page)
    if response.status == 200:
        kind = classify_failure(text[:QUOTE_LENGTH_MAX])
        kind = kind if kind is FailureKind.RATE_LIMITED else FailureKind.DOWN
        return Failure(kind, _quote(f"the response is not JSON-RPC: {text}", response), None, response.retry_after_s)
    # The words of a page are no reliable guide.
    kind = classify_failure("" if text != page else text[:QUOTE_LENGTH_MAX], status=response.status)
    return Failure(kind, _quote(text, response), None, response.retry_after_s)


def _quote(text: str, response: HttpResponse) -> str:
    """Return the endpoint's words on one printable line, with the HTTP status and Retry-After."""
    words = "".join(filter(str.isprintable, " ".join(text.split())[:QUOTE_LENGTH_MAX]))
    status = "" if response.status == 200 else f"HTTP {response.status} "
    wait = f"; Retry-After: {response.retry_after_s:.0f} s" if response.retry_after_s else ""
    return f"{status}{words}".strip() + wait


def _redact_json(value: Any, urls: Sequence[str]) -> Any:
    if isinstance(value, dict):
        return {redact_secrets(name, urls): _redact_json(member, urls) for name, member in value.items()}
    if isinstance(value, list):
        return [_redact_json(member, urls) for member in value]
    return redact_secrets(value, urls) if isinstance(value, str) else value
