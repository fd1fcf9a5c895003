"""What can be wrong with an endpoint, and what to do then: ask again, ask more simply, ask another one, or give up.

Providers agree on few codes. They are told by the words that geth, reth, erigon, nethermind, anvil and the large
providers use, the most telling first.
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
"""Of one question at all endpoints together: about half a minute."""
LAGGING_ATTEMPTS_MAX: Final = 12
SECRET_LENGTH_MIN: Final = 6


class FailureKind(enum.Enum):
    """Why an endpoint gave no value."""

    RATE_LIMITED = "it asks to be asked less often"
    DOWN = "it does not answer"
    LAGGING = "it does not know the block yet"
    STATE_PRUNED = "it has no state that old"
    BATCH_TOO_LARGE = "it takes fewer calls at once"
    BLOCK_HASH_UNSUPPORTED = "it wants blocks by their number"
    METHOD_UNSUPPORTED = "it does not have the method"
    UNAUTHORIZED = "it does not let us in: is the key in its URL right?"
    REJECTED = "it refuses"


_MESSAGE_REGEXES: Final = (
    (FailureKind.RATE_LIMITED, r"rate.?limit|too many requests|limit exceeded|capacity|per second|throttl|exceeded.*(quota|units)"),
    (FailureKind.BATCH_TOO_LARGE, r"batch"),
    (
        FailureKind.STATE_PRUNED,
        r"missing trie node|state .*(not available|unavailable|histor|pruned)|pruned|archive|old data not available"
        r"|distance to target block|historical state|no state available|state histor|block is too old|world state",
    ),
    (FailureKind.METHOD_UNSUPPORTED, r"method.*(not (found|available|supported|allowed|exist)|does not exist|disabled)|unsupported"),
    (FailureKind.LAGGING, r"header not found|unknown block|block not found|header for hash|not find block|resource not found"),
    (FailureKind.BLOCK_HASH_UNSUPPORTED, r"unmarshal|invalid (argument|type|params|block)|expected|deserializ|did not match|hex string"),
    (FailureKind.UNAUTHORIZED, r"unauthori[sz]ed|forbidden|api.?key|authenticat|access denied|invalid project"),
)  # fmt: skip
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
    """What an HTTP status other than 200, or a JSON-RPC error, means."""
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
    """What is known of one endpoint: how it wants to be asked, and since when it is left alone."""

    url: str
    calls_per_batch: int = CALLS_PER_BATCH_MAX
    by_hash: bool = True
    hint_methods: tuple[str, ...] = ("eth_createAccessList", "debug_traceCall")
    """Methods it may have that say what a transaction touches, the cheapest first."""
    has_proofs: bool = True
    backoff_until_s: float = 0.0
    failures: int = 0
    disabled_reason: FailureKind | None = None
    """Why it is not asked any more."""

    @property
    def display_name(self) -> str:
        """Its name without anything that may be a key."""
        return url_origin(self.url)

    @property
    def prefers_proofs(self) -> bool:
        """Whether proofs save round trips: where it takes one call at once."""
        return self.has_proofs and self.calls_per_batch == 1

    def record_success(self) -> None:
        """It gave values."""
        self.failures = 0

    def record_failure(self, kind: FailureKind, now: float, wait_s: float = 0.0) -> None:
        """Learn from it; with `wait_s` where the endpoint said how long."""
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
    """The endpoint to ask next, and how long to wait before (seconds); None when none is left.

    The first one named is asked as long as it answers.
    """
    usable = [endpoint for endpoint in endpoints if endpoint.disabled_reason is None]
    if not usable:
        return None
    best = min(usable, key=lambda endpoint: max(0.0, endpoint.backoff_until_s - now))
    return best, max(0.0, best.backoff_until_s - now)


def no_endpoint_message(endpoints: list[Endpoint], block: str) -> str:
    """What to say when none is left, with the way out."""
    reasons = "; ".join(
        f"{each.display_name}: {each.disabled_reason.value}" for each in endpoints if each.disabled_reason is not None
    )
    if any(each.disabled_reason is FailureKind.STATE_PRUNED for each in endpoints):
        return (
            f"the state of {block} is gone ({reasons}). Full nodes keep that of the last minutes only: name an "
            "endpoint with an archive, or fork a newer block, and what was read stays on this disk"
        )
    return f"nobody answers for {block} ({reasons})"


def url_origin(url: str) -> str:
    """`https://host:port` of a URL. What comes after it, or before an @, may be a key."""
    parts = urlsplit(url)
    host = parts.hostname or "?"
    host = f"[{host}]" if ":" in host else host
    return f"{parts.scheme}://{host}" + (f":{parts.port}" if parts.port else "")


def redact_secrets(text: str, urls: list[str]) -> str:
    """A text of somebody else's, in which a URL, or a key out of one, may stand."""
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
    """Code and text of a JSON-RPC error; None for a result."""
    if not isinstance(response, dict):
        return 0, "no JSON-RPC answer"
    error = response.get("error")
    if error is None:
        return None
    if not isinstance(error, dict):
        return 0, str(error)
    code = error.get("code")
    return (code if isinstance(code, int) else 0), str(error.get("message", ""))
