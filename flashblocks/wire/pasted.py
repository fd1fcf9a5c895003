"""Hashes, addresses and block numbers as people paste them. JSON-RPC uses the strict parsers of `hexadecimal`."""

import re
from collections.abc import Collection

ADDRESS_BYTES = 20
HASH_BYTES = 32

_HEX = re.compile("(?:0x)?((?:[0-9a-f]{2})+)", re.IGNORECASE)
_NUMBER = re.compile("([0-9]{1,20})|0x([0-9a-f]{1,16})", re.IGNORECASE)


def parse_hex(text: str, lengths: Collection[int] = (ADDRESS_BYTES, HASH_BYTES)) -> bytes | None:
    """Return the bytes of hexadecimal text in either case, with or without 0x, or None unless they fit `lengths`."""
    found = _HEX.fullmatch(text.strip())
    return bytes.fromhex(found[1]) if found and len(found[1]) // 2 in lengths else None


def normalize_hex(text: str) -> str:
    """Return a hash or an address as JSON-RPC writes it, and any other text unchanged."""
    return text if (raw := parse_hex(text)) is None else f"0x{raw.hex()}"


def parse_block_number(text: str) -> int | None:
    """Return a 64-bit number that is decimal, or hexadecimal with 0x. Return None for any other text."""
    if (found := _NUMBER.fullmatch(text.strip())) is None:
        return None
    number = int(found[1]) if found[1] else int(found[2], 16)
    return None if number >> 64 else number
