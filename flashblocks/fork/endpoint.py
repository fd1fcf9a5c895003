"""Classify a fork endpoint's failures and decide whether to retry, simplify the request, fail over or stop.

Providers agree on few error codes. Failures are recognized by the messages of geth, reth, erigon, nethermind, anvil and
the large providers, most specific first.
"""

from __future__ import annotations

import enum
import re
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

import msgspec

CALLS_PER_BATCH_MAX: Final = 100
INITIAL_BACKOFF_S: Final = 0.1
BACKOFF_S_MAX: Final = 10.0
ATTEMPTS_MAX: Final = 9
"""Attempts per query across all endpoints, which take about half a minute."""
LAGGING_ATTEMPTS_MAX: Final = 12
SECRET_LENGTH_MIN: Final = 6


class FailureKind(enum.Enum):
    """Why a request to an endpoint failed. The value is the text shown to the user."""

    RATE_LIMITED = "rate limit exceeded"
    DOWN = "endpoint unavailable"
    LAGGING = "endpoint does not have the block yet"
    STATE_PRUNED = "endpoint has pruned the block's state"
    BATCH_TOO_LARGE = "batch too large"
    BLOCK_HASH_UNSUPPORTED = "endpoint does not accept block hashes as parameters"
    METHOD_UNSUPPORTED = "method not supported"
    UNAUTHORIZED = "access denied; check the API key in the URL"
    REJECTED = "request rejected"


_MESSAGE_REGEXES: Final = (
    (
        FailureKind.RATE_LIMITED,
        r"rate.?limit|too many requests|limit exceeded|capacity|per second|throttl|exceeded.*(quota|units)",
    ),
    (FailureKind.BATCH_TOO_LARGE, r"batch"),
    (
        FailureKind.STATE_PRUNED,
        r"missing trie node|state .*(not available|unavailable|histor|pruned)|pruned|archive|old data not available"
        r"|distance to target block|historical state|no state available|state histor|block is too old|world state",
    ),
    (
        FailureKind.METHOD_UNSUPPORTED,
        r"method.*(not (found|available|supported|allowed|exist)|does not exist|disabled)|unsupported",
    ),
    (
        FailureKind.LAGGING,
        r"header not found|unknown block|block not found|header for hash|not find block|resource not found",
    ),
    (
        FailureKind.BLOCK_HASH_UNSUPPORTED,
        r"unmarshal|invalid (argument|type|params|block)|expected|deserializ|did not match|hex string",
    ),
    (FailureKind.UNAUTHORIZED, r"unauthori[sz]ed|forbidden|api.?key|authenticat|access denied|invalid project"),
)
_PATTERNS: Final = tuple((kind, re.compile(words, re.IGNORECASE)) for kind, words in _MESSAGE_REGEXES)
_HTTP_STATUS_KINDS: Final = {
    401: FailureKind.UNAUTHORIZED,
    403: FailureKind.UNAUTHORIZED,
    413: FailureKind.BATCH_TOO_LARGE,
    429: FailureKind.RATE_LIMITED,
}
_METHOD_NOT_FOUND: Final = -32601
_LIMIT_EXCEEDED: Final = -32005


def classify_failure(text: str, *, status: int = 200, code: int = 0) -> FailureKind:
    """Classify a JSON-RPC error, or an HTTP status other than 200."""
    if status in _HTTP_STATUS_KINDS:
        return _HTTP_STATUS_KINDS[status]
    if code == _METHOD_NOT_FOUND:
        return FailureKind.METHOD_UNSUPPORTED
    if code == _LIMIT_EXCEEDED:
        return FailureKind.RATE_LIMITED
    for kind, pattern in _PATTERNS:
        if pattern.search(text):
            return kind
    return FailureKind.DOWN if status >= 500 else FailureKind.REJECTED


class Endpoint(msgspec.Struct):
    """The known capabilities and the backoff state of one fork endpoint."""

    url: str
    calls_per_batch: int = CALLS_PER_BATCH_MAX
    by_hash: bool = True
    hint_methods: tuple[str, ...] = ("eth_createAccessList", "debug_traceCall")
    """Methods the endpoint may support that predict which state a transaction touches, cheapest first."""
    has_proofs: bool = True
    backoff_until_s: float = 0.0
    failures: int = 0
    disabled_reason: FailureKind | None = None
    """Why the endpoint is permanently disabled, or None."""

    @property
    def display_name(self) -> str:
        """The endpoint's URL without the parts that may contain an API key."""
        return url_origin(self.url)

    @property
    def prefers_proofs(self) -> bool:
        """Whether eth_getProof saves round trips, which it does if the endpoint accepts no batches."""
        return self.has_proofs and self.calls_per_batch == 1

    def record_success(self) -> None:
        """Reset the failure count after a successful query."""
        self.failures = 0

    def record_failure(self, kind: FailureKind, now: float, wait_s: float = 0.0) -> None:
        """Simplify future requests, back off or disable the endpoint. `wait_s` is its Retry-After, if any."""
        self.failures += 1
        match kind:
            case FailureKind.BATCH_TOO_LARGE if self.calls_per_batch > 1:
                self.calls_per_batch //= 4 if self.calls_per_batch >= 8 else self.calls_per_batch
                return
            case FailureKind.BLOCK_HASH_UNSUPPORTED if self.by_hash:
                self.by_hash = False
                return
            case FailureKind.STATE_PRUNED | FailureKind.UNAUTHORIZED:
                self.disabled_reason = kind
                return
        pause = INITIAL_BACKOFF_S * 2 ** min(self.failures - 1, 10)
        self.backoff_until_s = now + min(max(wait_s, pause), max(wait_s, BACKOFF_S_MAX))


def choose_endpoint(endpoints: list[Endpoint], now: float) -> tuple[Endpoint, float] | None:
    """Return the endpoint to query next and the seconds to wait first, or None if all are disabled.

    The first endpoint in the list is preferred as long as it responds.
    """
    usable = [endpoint for endpoint in endpoints if endpoint.disabled_reason is None]
    if not usable:
        return None
    best = min(usable, key=lambda endpoint: max(0.0, endpoint.backoff_until_s - now))
    return best, max(0.0, best.backoff_until_s - now)


def no_endpoint_message(endpoints: list[Endpoint], block: str) -> str:
    """Return the error message for when all endpoints are disabled, with advice where there is any."""
    reasons = "; ".join(
        f"{each.display_name}: {each.disabled_reason.value}" for each in endpoints if each.disabled_reason is not None
    )
    if any(each.disabled_reason is FailureKind.STATE_PRUNED for each in endpoints):
        return (
            f"the state of {block} is no longer available ({reasons}). Full nodes keep only the last few minutes "
            "of state: use an archive endpoint, or fork a newer block. State that was already fetched stays "
            "cached on this disk"
        )
    return f"no usable endpoint is left for {block} ({reasons})"


def url_origin(url: str) -> str:
    """Return `scheme://host:port` of a URL, omitting the path, query and credentials, which may contain a key."""
    parts = urlsplit(url)
    host = parts.hostname or "?"
    host = f"[{host}]" if ":" in host else host
    return f"{parts.scheme}://{host}" + (f":{parts.port}" if parts.port else "")


def redact_secrets(text: str, urls: list[str]) -> str:
    """Remove these URLs' secret parts from a third party's text, such as an error message."""
    for url in urls:
        text = text.replace(url, url_origin(url))
        parts = urlsplit(url)
        secrets = [*parts.path.split("/"), parts.query, parts.username or "", parts.password or ""]
        secrets += [value for _, value in parse_qsl(parts.query)]
        for secret in sorted(secrets, key=len, reverse=True):
            if len(secret) >= SECRET_LENGTH_MIN:
                text = text.replace(secret, "…")
    return text


def parse_rpc_error(response: Any) -> tuple[int, str] | None:
    """Return the code and message of a JSON-RPC error response, or None for a successful one."""
    if not isinstance(response, dict):
        return 0, "not a JSON-RPC response"
    error = response.get("error")
    if error is None:
        return None
    if not isinstance(error, dict):
        return 0, str(error)
    code = error.get("code")
    return (code if isinstance(code, int) else 0), str(error.get("message", ""))
