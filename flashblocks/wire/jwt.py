"""The Engine API's bearer tokens (execution-apis, engine/authentication.md): HS256 and an `iat` within a minute."""

from __future__ import annotations

from functools import lru_cache
from hashlib import sha256
from typing import Any

import jwt as pyjwt
from jwt.types import Options

SECRET_BYTES = 32
IAT_TOLERANCE_S = 60
TOKEN_REUSE_S = 5  # who asks many times a second signs, and has checked, one token in so long
TOKEN_CACHE_SIZE = 64


class TokenError(ValueError):
    """The token is missing, forged, stale or from the future; the text is what geth answers."""


def read_secret(text: str) -> bytes:
    """Read a secret as its file holds it: 32 bytes in hex, with or without 0x; raises TokenError, without its text."""
    digits = "".join(text.split()).strip("\"'").removeprefix("0x").removeprefix("0X")
    try:
        secret = bytes.fromhex(digits)
    except ValueError:
        raise TokenError("JWT secret: not hexadecimal; openssl rand -hex 32 makes one") from None
    if len(secret) != SECRET_BYTES:
        raise TokenError(f"JWT secret: expected {SECRET_BYTES} bytes, got {len(secret)}")
    return secret


@lru_cache(TOKEN_CACHE_SIZE)
def create_token(secret: bytes, now: float) -> str:
    """Sign a token issued at `now` (Unix seconds)."""
    return pyjwt.encode({"iat": int(now)}, secret, algorithm="HS256")


def derive_stream_secret(secret: bytes | None) -> bytes | None:
    """The secret by which a stream knows the cluster's own: made of the JWT's, but its tokens command nobody.

    So they may be shown to whatever stream is followed.
    """
    return None if secret is None else sha256(b"a place at a stream of flashblocks" + secret).digest()


def has_valid_token(secret: bytes | None, header: str | None, now: float) -> bool:
    """Whether an Authorization header has a token of this secret; nobody's has, where there is none."""
    try:
        if secret is not None:
            check_token(secret, header, now)
    except TokenError:
        return False
    return secret is not None


def bearer_header(secret: bytes | None, now: float) -> dict[str, str]:
    """The request header that shows a token issued at `now` or a moment before; none without a secret."""
    return (
        {}
        if secret is None
        else {"Authorization": f"Bearer {create_token(secret, now // TOKEN_REUSE_S * TOKEN_REUSE_S)}"}
    )


def check_token(secret: bytes, header: str | None, now: float) -> None:
    """Check an Authorization header; raises TokenError with geth's words. `exp` is honoured when present."""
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
    """What a token of this secret says, whenever; raises TokenError."""
    # the caller's clock decides, not the library's
    options: Options = {"verify_iat": False, "verify_exp": False, "verify_nbf": False, "verify_aud": False}
    try:
        return pyjwt.decode(token, secret, algorithms=["HS256"], options=options)
    except (pyjwt.InvalidTokenError, UnicodeError) as error:
        raise TokenError(f"invalid token: {error}") from None
