"""The two ends of a link that uses one-time tokens. `flashblocks/wire/jwt.py` describes the mechanism."""

import time
from http import HTTPStatus
from secrets import token_hex

from flashblocks.actors.component import real_time
from flashblocks.wire import jwt
from flashblocks.wire.keys import Secret, keys_of
from flashblocks.wire.open_reads import has_only_open_reads

WRONG_RECIPIENT = HTTPStatus.PRECONDITION_REQUIRED
"""The status with which a server refuses a one-time token. The body is the server's name."""
RECIPIENT_HEADER = "Flashblocks-Recipient"
"""Has that name for a WebSocket handshake, whose body aiohttp discards, and at /livez, for a browser to ask first."""
ATTEMPTS_MAX = 4
"""Without a token, to learn the server's name, with that name, and once more if the name has just expired."""
RANDOM_BYTES = 12
NAME_S_MAX = 60.0
ACCEPTED_TOKENS_MAX = 4096


class Recipient:
    """One port of a server, which accepts each one-time token of its `secrets` once.

    It forgets the accepted tokens by taking a new random name, which also ends those that have not arrived. Only tokens
    with a valid signature are remembered, so a client without a secret cannot make it do that early.
    """

    def __init__(self, *secrets: Secret | None) -> None:
        self._secrets = secrets
        self._rename()

    @property
    def name(self) -> str:
        """The name that a token must have now."""
        if time.monotonic() > self._expires_at or len(self._accepted) >= ACCEPTED_TOKENS_MAX:
            self._rename()
        return self._name

    def admits(self, header: str | None, subject: bytes) -> bool:
        """Return False if a request has a one-time token that is used, or is for another recipient or `subject`.

        Call this once for every request, before anything checks its token. A request that is admitted may still have no
        valid token.
        """
        if not header or not jwt.is_one_time(header):
            return True
        if not header.startswith(jwt.one_time_prefix(self.name.encode(), subject)) or header in self._accepted:
            return False
        if any(jwt.has_valid_token(secret, header, time.time()) for secret in self._secrets):
            self._accepted.add(header)
        return True

    def _rename(self) -> None:
        self._name = token_hex(RANDOM_BYTES)
        self._expires_at = time.monotonic() + NAME_S_MAX
        self._accepted: set[str] = set()


class Tokens:
    """The tokens of one client, which learns from its server's refusals which ones to send.

    Args:
        signs_reads: Whether the port is known to need a token for everything, as the Engine API does.
    """

    def __init__(self, secret: Secret | None, signs_reads: bool = True) -> None:
        self.recipient: bytes | None = b""
        """The server's name: empty until it is known, and None for another program, which needs plain tokens."""
        self._secret = secret
        self._signs_reads = signs_reads
        self._key = b""
        self._header = ""

    def headers(self, subject: bytes = b"") -> dict[str, str]:
        """Return the Authorization header for one attempt at a request, or nothing if it needs none."""
        if self._secret is None or (not self._signs_reads and has_only_open_reads(subject)):
            return {}
        if self.recipient is None:
            return jwt.bearer_header(self._secret, real_time.time())
        self._key = keys_of(self._secret).current
        self._header = jwt.one_time_header(self._key, self.recipient, subject, token_hex(RANDOM_BYTES))
        return {"Authorization": self._header}

    def should_retry(self, sent: dict[str, str], subject: bytes, status: int, body: bytes) -> bool:
        """Take the response to an HTTP request with the headers `sent`, and return whether to send it with new ones."""
        header = sent.get("Authorization", "")
        if status == WRONG_RECIPIENT and header:
            self.recipient = body
            # If the name was right, a copy of the request may have arrived first, and must not be executed again.
            return not header.startswith(jwt.one_time_prefix(body, subject))
        # Some Engine APIs answer a token with 403. Elsewhere, that status refuses the caller or its Host header.
        is_refused = status == HTTPStatus.UNAUTHORIZED or (status == HTTPStatus.FORBIDDEN and self._signs_reads)
        if not (self._secret and is_refused):
            return False
        if not header:
            self._signs_reads = True
            return True
        # If a plain token is refused too, the kind of token was not the reason.
        needs_plain = jwt.is_one_time(header) and jwt.OTHER_SECRET_MESSAGE.encode() not in body
        self.recipient = None if needs_plain else b""
        return needs_plain

    def take_renewal(self) -> str | None:
        """Return what to send on the WebSocket that the last token has opened, if the key has changed since."""
        if self._secret is None or (key := keys_of(self._secret).current) == self._key:
            return None
        self._key = key
        return jwt.create_renewal(key, self._header)
