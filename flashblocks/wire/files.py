"""Lenient readers for user-supplied text and JSON files.

Byte order marks, UTF-16, CRLF, gzip and zstd are handled transparently. JSON may contain the comments and trailing
commas that editors and JavaScript tools leave, and integers of any size. Errors name the file and the position but
never quote the content, which may be a secret.
"""

from __future__ import annotations

import gzip
import json
import re
import sys
import zlib
from io import BytesIO
from pathlib import Path
from typing import Any, Final, NoReturn

CONTENT_BYTES_MAX: Final = 1 << 30
"""Limit on the decompressed size: about ten times the largest genesis file of a public chain."""

MILLISECONDS_THRESHOLD: Final = 10**11
"""Timestamps from this value on are assumed to be milliseconds; in seconds it is the year 5138."""
BYTE_ORDER_MARKS: Final = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")

_COMPRESSION_MAGIC = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_UNSUPPORTED_MAGIC = {b"PK\x03\x04": "a zip archive", b"\xfd7zXZ": "xz", b"BZh": "bzip2"}
# _JSON_EXTENSIONS matches a string (which is kept), a comment or a trailing comma.
_WHITESPACE_OR_COMMENTS = r"(?:\s|//[^\n]*|/\*.*?\*/)*"
_JSON_EXTENSIONS = re.compile(
    rf'("(?:[^"\\]|\\.)*")|//[^\n]*|/\*.*?\*/|,(?={_WHITESPACE_OR_COMMENTS}[}}\]])', re.DOTALL
)
_HEX = re.compile("0[xX][0-9a-fA-F]+")
_DECIMAL = re.compile("[0-9]+")


class FileError(ValueError):
    """A file has invalid content. The message names the file and the position."""


def read_text(path: Path | str) -> str:
    """Read a text file and normalize its line endings to LF. Raises FileError or OSError."""
    return decode_text(Path(path).read_bytes(), str(path))


def read_json(path: Path | str) -> Any:
    """Read the JSON value in a file. Raises FileError or OSError."""
    return parse_json(Path(path).read_bytes(), str(path))


def decode_text(content: bytes, name: str) -> str:
    """Decompress and decode `content` into text. Raises FileError, whose message starts with `name`."""
    raw = _decompress(content, name)
    # From the byte order mark, or from the zero bytes of ASCII in UTF-16 and UTF-32.
    encoding = json.detect_encoding(raw)
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        kind = next((kind for magic, kind in _UNSUPPORTED_MAGIC.items() if raw.startswith(magic)), None)
        reason = (
            f"the file is {kind}: unpack it first"
            if kind
            else f"invalid text encoding at byte {error.start + 1}: save the file as UTF-8"
        )
        raise FileError(f"{name}: {reason}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_json(content: bytes, name: str) -> Any:
    """Parse `content` as JSON, keeping integers exact. Raises FileError, whose message starts with `name`."""
    text = decode_text(content, name)
    try:
        return _loads(text)
    except (ValueError, RecursionError):
        pass
    try:
        return _loads(_JSON_EXTENSIONS.sub(_blank_out, text))
    except json.JSONDecodeError as error:
        if not text.strip():
            raise FileError(f"{name}: the file is empty") from None
        raise FileError(f"{name}, line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None
    except ValueError as error:
        raise FileError(f"{name}: invalid JSON: {error}") from None
    except RecursionError:
        raise FileError(f"{name}: nested too deeply") from None


def parse_uint(value: Any, name: str, bits: int = 256) -> int:
    """Parse an unsigned integer given as a JSON number, a decimal string or a hex string.

    Args:
        value: The value from the file.
        name: The field's path in the file, for error messages.
        bits: The maximum width of the integer.

    Raises:
        ValueError: If the value is not an unsigned integer of at most `bits` bits.
    """
    found = -1
    if isinstance(value, str):
        text = value.strip()
        if _HEX.fullmatch(text):
            found = int(text, 16)
        elif _DECIMAL.fullmatch(text) and len(text) <= bits:
            found = int(text)
    elif isinstance(value, int) and not isinstance(value, bool):
        found = value
    elif isinstance(value, float) and value.is_integer() and abs(value) < 1 << 53:  # spreadsheets write 901.0
        found = int(value)
    if found < 0:
        raise ValueError(f"{name}: expected a non-negative integer such as 26 or 0x1a, got {_short_repr(value)}")
    if found >> bits:
        raise ValueError(f"{name}: more than {bits} bits: {_short_repr(value)}")
    return found


def parse_unix_seconds(value: Any, name: str) -> int:
    """Parse a Unix time in seconds like `parse_uint`. Raises ValueError if it looks like milliseconds."""
    found = parse_uint(value, name)
    if found >= MILLISECONDS_THRESHOLD:
        raise ValueError(f"{name}: expected seconds, but {found} looks like milliseconds")
    return found


def _short_repr(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 80 else text[:79] + "…"


def _decompress(content: bytes, name: str) -> bytes:
    kind = next((kind for magic, kind in _COMPRESSION_MAGIC.items() if content.startswith(magic)), "")
    if not kind:
        return content
    opened, errors = _open_decompressor(kind, BytesIO(content))
    try:
        with opened as file:
            raw: bytes = file.read(CONTENT_BYTES_MAX + 1)
    except errors as error:
        raise FileError(f"{name}: corrupt {kind} data: {error}") from None
    if len(raw) > CONTENT_BYTES_MAX:
        raise FileError(f"{name}: more than {CONTENT_BYTES_MAX >> 20} MiB when unpacked")
    return raw


def _open_decompressor(kind: str, content: BytesIO) -> tuple[Any, tuple[type[Exception], ...]]:
    """Return a decompressing reader for `content`, and the exception types that it raises for corrupt data."""
    if kind == "gzip":
        return gzip.GzipFile(fileobj=content), (OSError, EOFError, zlib.error)
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    return zstd.ZstdFile(content), (EOFError, zstd.ZstdError)


def _loads(text: str) -> Any:
    return json.loads(text, parse_float=_parse_exact_number, parse_constant=_reject_constant)


def _parse_exact_number(text: str) -> int | float:
    """Parse a JSON float, as an exact integer where possible: JavaScript writes large integers as 1e+22."""
    mantissa, _, exponent = text.lower().partition("e")
    whole, _, fraction = mantissa.partition(".")
    zeros = int(exponent or 0) - len(fraction)
    return int(whole + fraction) * 10**zeros if exponent and 0 <= zeros <= 80 else float(text)


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not a number")


def _blank_out(found: re.Match[str]) -> str:
    """Replace a comment or trailing comma with spaces, so that error positions stay correct."""
    kept: str | None = found[1]
    return kept if kept is not None else re.sub(r"[^\n]", " ", found[0])
