"""Bearer tokens, of two kinds.

A *plain* token is the Engine API's (execution-apis, engine/authentication.md): HS256, with `iat` within one minute.
Anyone who sees it can use it at every port with that secret, so only other programs make it or are sent it.

A *one-time* token is `once.DIGEST.NONCE.SIGNATURE`, signed with a key derived from the secret. The digest covers the
name of its recipient and its *subject*: the body of a POST, the path of a GET, or nothing for a stream. A recipient is
one port of one process. It chooses a random name, and tells it to a client whose token has another, so neither
addresses nor clocks matter. This module checks only the signature. `Recipient` in `actors/links/tokens.py` checks the
digest and refuses a second use, so every request must pass through one before `check_token`.
"""

import hmac
from functools import lru_cache
from hashlib import sha256
from typing import Any

import jwt as pyjwt
from jwt.types import Options

from flashblocks.wire.keys import Keys, Secret, keys_of

ALGORITHM = "HS256"
BEARER_PREFIX = "Bearer "
ONE_TIME_PREFIX = "Bearer once."
RENEWAL_PREFIX = "renewal of "
OTHER_SECRET_MESSAGE = "a token signed with this server's JWT secret is required"
"""By this text, a client tells our rejection of a one-time token from that of a program which needs a plain one."""
REVOKED_MESSAGE = "the JWT secret has been rotated"
SECRET_BYTES = 32
IAT_TOLERANCE_S = 60
TOKEN_REUSE_S = 5  # a token is reused for this long, so that frequent calls sign and verify it only once
TOKEN_CACHE_SIZE = 64


class TokenError(ValueError):
    """The token is missing, forged, stale or issued in the future. The message matches geth's."""


def read_secret(text: str) -> bytes:
    """Parse a JWT secret: 32 bytes in hex, with or without 0x. Raises TokenError, which never quotes the secret."""
    digits = "".join(text.split()).strip("\"'").removeprefix("0x").removeprefix("0X")
    try:
        secret = bytes.fromhex(digits)
    except ValueError:
        raise TokenError("JWT secret: not hexadecimal; generate one with: openssl rand -hex 32") from None
    if len(secret) != SECRET_BYTES:
        raise TokenError(f"JWT secret: expected {SECRET_BYTES} bytes, got {len(secret)}")
    return secret


@lru_cache(TOKEN_CACHE_SIZE)
def create_token(secret: bytes, now: float) -> str:
    """Sign a plain token issued at `now` (Unix seconds)."""
    return pyjwt.encode({"iat": int(now)}, pyjwt.Key.from_secret(secret, ALGORITHM), algorithm=ALGORITHM)


def derive_stream_secret(secret: Secret | None) -> Secret | None:
    """Derive from the JWT secret the one with which a cluster's components identify themselves to a stream.

    Its tokens authorize no commands, so they are safe to send to any upstream stream. It rotates with the JWT secret.
    """
    return None if secret is None else lambda: _derive_keys(keys_of(secret), b"a place at a stream of flashblocks")


def derive_peer_secret(raft_password: Secret) -> Secret:
    """Derive from the Raft password the secret with which conductors call each other. It rotates with the password."""
    return lambda: _derive_keys(keys_of(raft_password), b"calls between conductors")


@lru_cache(TOKEN_CACHE_SIZE)
def _derive_keys(keys: Keys, purpose: bytes) -> Keys:
    derived = tuple(sha256(purpose + key).digest() for key in keys.accepted)
    return Keys(derived[0], derived)


def has_valid_token(secret: Secret | None, header: str | None, now: float) -> bool:
    """Return whether an Authorization header has a valid token for `secret`. Always False without a secret."""
    return authenticate(secret, header, now) is not None


def bearer_header(secret: Secret | None, now: float) -> dict[str, str]:
    """Return an Authorization header with a plain token issued at or shortly before `now`; empty without a secret."""
    if secret is None:
        return {}
    issued_at = now // TOKEN_REUSE_S * TOKEN_REUSE_S
    return {"Authorization": BEARER_PREFIX + create_token(keys_of(secret).current, issued_at)}


def is_one_time(header: str) -> bool:
    """Return whether an Authorization header claims to have a one-time token."""
    return header.startswith(ONE_TIME_PREFIX)


def one_time_prefix(recipient: bytes, subject: bytes) -> str:
    """Return what the headers of all one-time tokens for this recipient and subject start with."""
    return ONE_TIME_PREFIX + hmac.digest(recipient, subject, sha256).hex()


def one_time_header(key: bytes, recipient: bytes, subject: bytes, nonce: str) -> str:
    """Return the value of an Authorization header with a one-time token."""
    claims = f"{one_time_prefix(recipient, subject)}.{nonce}"
    return f"{claims}.{_sign(key, claims)}"


def create_renewal(key: bytes, opening: str) -> str:
    """Return the proof of a new key for the one connection that was opened with the header `opening`."""
    return _sign(key, RENEWAL_PREFIX + opening)


def _sign(key: bytes, text: str) -> str:
    return hmac.digest(sha256(b"one-time tokens" + key).digest(), text.encode(errors="replace"), sha256).hex()


def _find_signer(secret: Secret, text: str, signature: str) -> bytes | None:
    """Return the accepted key with which `text` has that signature, or None."""
    for key in keys_of(secret).accepted:
        if signature.isascii() and hmac.compare_digest(signature, _sign(key, text)):
            return key
    return None


class Authorization:
    """The server's end of a long-lived connection, which is authorized while the key of its last token is accepted."""

    def __init__(self, secret: Secret, key: bytes, opening: str) -> None:
        self._secret = secret
        self._key = key
        self._opening = opening

    @property
    def revoked(self) -> bool:
        """Whether the key has been rotated out, so that the connection must be closed."""
        return self._key not in keys_of(self._secret).accepted

    def renew(self, renewal: str) -> None:
        """Take the client's `create_renewal`. An invalid one changes nothing."""
        self._key = _find_signer(self._secret, RENEWAL_PREFIX + self._opening, renewal) or self._key


def authenticate(secret: Secret | None, header: str | None, now: float) -> Authorization | None:
    """Return the authorization of a connection opened with this header, or None without a secret or a valid token."""
    try:
        return Authorization(secret, check_token(secret, header, now), header) if secret and header else None
    except TokenError:
        return None


def check_token(secret: Secret, header: str | None, now: float) -> bytes:
    """Verify an Authorization header, including `exp` if present, and return the key that signed its token.

    Raises:
        TokenError: With geth's message.
    """
    if not header or not header.startswith(BEARER_PREFIX):
        raise TokenError("missing token")
    if is_one_time(header):
        signed, _, signature = header.rpartition(".")
        if (key := _find_signer(secret, signed, signature)) is None:
            raise TokenError(f"invalid token: {OTHER_SECRET_MESSAGE}")
        return key
    key, claims = _decode_claims(keys_of(secret).accepted, header.removeprefix(BEARER_PREFIX).strip())
    issued_at = claims.get("iat")
    if not isinstance(issued_at, int | float):
        raise TokenError("missing issued-at")
    if now - issued_at > IAT_TOLERANCE_S:
        raise TokenError("stale token")
    if issued_at - now > IAT_TOLERANCE_S:
        raise TokenError("future token")
    expires_at = claims.get("exp")
    if isinstance(expires_at, int | float) and expires_at < now:
        raise TokenError("token is expired")
    return key


@lru_cache(TOKEN_CACHE_SIZE)
def _decode_claims(keys: tuple[bytes, ...], token: str) -> tuple[bytes, dict[str, Any]]:
    """Return the key that signed a token, and the token's claims, without checking times. Raises TokenError."""
    # Times are checked against the caller's clock, not the library's.
    options: Options = {"verify_iat": False, "verify_exp": False, "verify_nbf": False, "verify_aud": False}
    reason = ""
    for key in keys:
        try:
            return key, pyjwt.decode(
                token, pyjwt.Key.from_secret(key, ALGORITHM), algorithms=[ALGORITHM], options=options
            )
        except (pyjwt.InvalidTokenError, UnicodeError) as error:
            reason = str(error)
    raise TokenError(f"invalid token: {reason}")
