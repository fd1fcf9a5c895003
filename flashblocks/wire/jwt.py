"""Engine API bearer tokens (execution-apis, engine/authentication.md): HS256, with `iat` within one minute."""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from typing import Any

import jwt as pyjwt
from jwt.types import Options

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
    """Sign a token issued at `now` (Unix seconds)."""
    return pyjwt.encode({"iat": int(now)}, secret, algorithm="HS256")


def derive_stream_secret(secret: bytes | None) -> bytes | None:
    """Derive from the JWT secret the key with which a cluster's components identify themselves to a stream.

    Its tokens authorize no commands, so they are safe to send to any upstream stream.
    """
    return None if secret is None else sha256(b"a place at a stream of flashblocks" + secret).digest()


def has_valid_token(secret: bytes | None, header: str | None, now: float) -> bool:
    """Return whether an Authorization header has a valid token for `secret`. Always False without a secret."""
    try:
        if secret is not None:
            check_token(secret, header, now)
    except TokenError:
        return False
    return secret is not None


def bearer_header(secret: bytes | None, now: float) -> dict[str, str]:
    """Return an Authorization header with a token issued at or shortly before `now`; empty without a secret."""
    return (
        {}
        if secret is None
        else {"Authorization": f"Bearer {create_token(secret, now // TOKEN_REUSE_S * TOKEN_REUSE_S)}"}
    )


def check_token(secret: bytes, header: str | None, now: float) -> None:
    """Verify an Authorization header, including `exp` if present. Raises TokenError with geth's message."""
    if not header or not header.startswith("Bearer "):
        raise TokenError("missing token")
    claims = _decode_claims(secret, header.removeprefix("Bearer ").strip())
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


@lru_cache(TOKEN_CACHE_SIZE)
def _decode_claims(secret: bytes, token: str) -> dict[str, Any]:
    """Verify a token's signature and return its claims, without checking times. Raises TokenError."""
    # Times are checked against the caller's clock, not the library's.
    options: Options = {"verify_iat": False, "verify_exp": False, "verify_nbf": False, "verify_aud": False}
    try:
        return pyjwt.decode(token, secret, algorithms=["HS256"], options=options)
    except (pyjwt.InvalidTokenError, UnicodeError) as error:
        raise TokenError(f"invalid token: {error}") from None
