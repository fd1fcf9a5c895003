"""Hex encoding of Ethereum JSON-RPC (execution-apis): QUANTITY without leading zeros, DATA with two digits per byte."""

import reprlib
from binascii import unhexlify
from collections.abc import Mapping
from typing import Any

import msgspec

DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""Exceptions that msgspec raises for malformed input. Invalid UTF-8 and deep nesting have their own types."""


class WireError(ValueError):
    """A peer sent malformed data. The message names the field and the problem."""


quantity = hex
"""Encode a non-negative integer as a QUANTITY, without leading zeros; 0 is "0x0"."""


def data(value: bytes) -> str:
    """Encode bytes as DATA, with two digits per byte; empty bytes are "0x"."""
    return "0x" + value.hex()


def to_int(value: Any, name: str = "quantity", bits: int = 256) -> int:
    """Parse a QUANTITY of at most `bits` bits. A JSON integer is accepted too, since op-node sends minBaseFee as one.

    Raises:
        WireError: For any other value, including negative numbers and booleans. The message starts with `name`.
    """
    number = -1
    if isinstance(value, int) and not isinstance(value, bool):
        number = value
    elif isinstance(value, str) and value[:2] in ("0x", "0X") and value[2:].isalnum() and value.isascii():
        try:  # an overlong value is rejected without being converted
            number = int(value[2:], 16) if len(value) - 2 <= (bits + 3) // 4 else 1 << bits
        except ValueError:
            pass
    if number < 0:
        raise WireError(f"{name}: expected a hex quantity, got {short_repr(value)}")
    if number >> bits:
        raise WireError(f"{name}: more than {bits} bits: {short_repr(value)}")
    return number


def to_bytes(value: Any, length: int | None = None, name: str = "data") -> bytes:
    """Parse DATA of exactly `length` bytes, or of any length if None. Raises WireError if invalid."""
    if not isinstance(value, str) or value[:2] not in ("0x", "0X"):
        raise WireError(f"{name}: expected hex data, got {short_repr(value)}")
    try:
        raw = unhexlify(value[2:])  # bytes.fromhex would skip whitespace, which DATA does not allow
    except ValueError:
        raise WireError(f"{name}: not hex data: {short_repr(value)}") from None
    if length is not None and len(raw) != length:
        raise WireError(f"{name}: expected {length} bytes, got {len(raw)}")
    return raw


def to_object(value: Any, name: str) -> Mapping[str, Any]:
    """Return `value` if it is a JSON object; otherwise raise WireError."""
    if not isinstance(value, dict) and not isinstance(value, Mapping):  # the first check is much cheaper
        raise WireError(f"{name}: expected an object")
    return value


def short_repr(value: Any) -> str:
    """Return the repr of a peer's value, truncated to 80 characters for use in an error message."""
    text = repr(value[:80]) if isinstance(value, str) else reprlib.repr(value)
    return text if len(text) <= 80 else text[:77] + "…"
