"""Hex as JSON-RPC spells it: quantities without leading zeros, data with every byte (execution-apis)."""

from __future__ import annotations

import reprlib
from collections.abc import Mapping
from typing import Any

import msgspec

DECODE_ERRORS = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)
"""What msgspec raises for bytes that are not the format asked for; text that is no UTF-8 and deep nests are apart."""


class WireError(ValueError):
    """The peer sent something that is not the format it claims to be; the text says what and where."""


def quantity(value: int) -> str:
    """Spell a non-negative integer as a QUANTITY: 0 is "0x0", no leading zeros."""
    return hex(value)


def data(value: bytes) -> str:
    """Spell bytes as DATA: two digits a byte, "0x" when empty."""
    return "0x" + value.hex()


def to_int(value: Any, name: str = "quantity", bits: int = 256) -> int:
    """Read a QUANTITY of so many bits; a plain JSON integer is accepted too, as op-node writes minBaseFee so.

    Raises WireError for anything else, negative numbers and booleans included.
    """
    number = -1
    if isinstance(value, int) and not isinstance(value, bool):
        number = value
    elif isinstance(value, str) and value[:2] in ("0x", "0X") and value[2:].isalnum() and value.isascii():
        try:  # what is too long is not computed
            number = int(value[2:], 16) if len(value) - 2 <= (bits + 3) // 4 else 1 << bits
        except ValueError:
            pass
    if number < 0:
        raise WireError(f"{name}: expected a hex quantity, got {short_repr(value)}")
    if number >> bits:
        raise WireError(f"{name}: more than {bits} bits: {short_repr(value)}")
    return number


def to_bytes(value: Any, length: int | None = None, name: str = "data") -> bytes:
    """Read DATA of exactly `length` bytes (any length when None); raises WireError."""
    if not isinstance(value, str) or value[:2] not in ("0x", "0X"):
        raise WireError(f"{name}: expected hex data, got {short_repr(value)}")
    try:
        raw = bytes.fromhex(value[2:])
    except ValueError:
        raise WireError(f"{name}: not hex data: {short_repr(value)}") from None
    if 2 * len(raw) != len(value) - 2:  # bytes.fromhex skips white space, the format does not allow any
        raise WireError(f"{name}: not hex data: {short_repr(value)}")
    if length is not None and len(raw) != length:
        raise WireError(f"{name}: expected {length} bytes, got {len(raw)}")
    return raw


def to_object(value: Any, name: str) -> Mapping[str, Any]:
    """Read a JSON object; raises WireError."""
    if not isinstance(value, Mapping):
        raise WireError(f"{name}: expected an object")
    return value


def short_repr(value: Any) -> str:
    """A peer's value as an error may say it back: short, whatever was sent."""
    text = repr(value[:80]) if isinstance(value, str) else reprlib.repr(value)
    return text if len(text) <= 80 else text[:77] + "…"
