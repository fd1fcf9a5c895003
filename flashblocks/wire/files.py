"""Files as people save them: the text and the JSON in them, whatever an editor, a shell or another tool made of it.

A byte order mark, UTF-16, CRLF, gzip and zstd say nothing about the content. Comments and trailing commas are what
editors and JavaScript tools leave in JSON; numbers have any size there. What is wrong is said with the file and the
place, and never with the content: it may be a secret.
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
"""Of what a compressed file holds: the largest genesis files of public chains have a tenth of it."""

MILLISECONDS_THRESHOLD: Final = 10**11
"""As seconds it is the year 5138."""
BYTE_ORDER_MARKS: Final = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")

_COMPRESSION_MAGIC = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_UNSUPPORTED_MAGIC = {b"PK\x03\x04": "a zip archive", b"\xfd7zXZ": "xz", b"BZh": "bzip2"}
# A string, which is kept, or what JSON does not have: a comment, or a comma with nothing behind it.
_WHITESPACE_OR_COMMENTS = r"(?:\s|//[^\n]*|/\*.*?\*/)*"
_JSON_EXTENSIONS = re.compile(
    rf'("(?:[^"\\]|\\.)*")|//[^\n]*|/\*.*?\*/|,(?={_WHITESPACE_OR_COMMENTS}[}}\]])', re.DOTALL
)
_HEX, _DECIMAL = re.compile("0[xX][0-9a-fA-F]+"), re.compile("[0-9]+")


class FileError(ValueError):
    """A file that cannot be read as what it should be; the text names the file and the place."""


def read_text(path: Path | str) -> str:
    """The text of a file, its lines ended by a line feed alone. Raises FileError, OSError."""
    return decode_text(Path(path).read_bytes(), str(path))


def read_json(path: Path | str) -> Any:
    """The JSON value in a file. Raises FileError, OSError."""
    return parse_json(Path(path).read_bytes(), str(path))


def decode_text(content: bytes, name: str) -> str:
    """The text that *content* is, `name` is what an error calls it; raises FileError."""
    raw = _decompress(content, name)
    encoding = json.detect_encoding(raw)  # by the byte order mark, or the zeros that ASCII has in UTF-16 and UTF-32
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        kind = next((kind for magic, kind in _UNSUPPORTED_MAGIC.items() if raw.startswith(magic)), None)
        reason = f"it is {kind}: unpack it first" if kind else f"no text at byte {error.start + 1}: save it as UTF-8"
        raise FileError(f"{name}: {reason}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def parse_json(content: bytes, name: str) -> Any:
    """The JSON value that *content* is, whole numbers exact; raises FileError."""
    text = decode_text(content, name)
    try:
        return _loads(text)
    except (ValueError, RecursionError):
        pass
    try:
        return _loads(_JSON_EXTENSIONS.sub(_blank_out, text))
    except json.JSONDecodeError as error:
        if not text.strip():
            raise FileError(f"{name}: it is empty") from None
        raise FileError(f"{name}, line {error.lineno}, column {error.colno}: no JSON: {error.msg}") from None
    except ValueError as error:
        raise FileError(f"{name}: no JSON: {error}") from None
    except RecursionError:
        raise FileError(f"{name}: nested too deeply") from None


def parse_uint(value: Any, name: str, bits: int = 256) -> int:
    """A whole number that may be written as hexadecimal or decimal text, or plainly; raises ValueError.

    `name` is the place in the file. Nothing is added: a number above `bits` is refused, too.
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
    elif isinstance(value, float) and value.is_integer() and abs(value) < 1 << 53:  # 901.0, as spreadsheets write it
        found = int(value)
    if found < 0:
        raise ValueError(f"{name}: a whole number is needed, 26 or 0x1a say, not {_short_repr(value)}")
    if found >> bits:
        raise ValueError(f"{name}: more than {bits} bits: {_short_repr(value)}")
    return found


def parse_unix_seconds(value: Any, name: str) -> int:
    """A time in seconds since 1970, written as `number_of` reads it; raises ValueError for milliseconds."""
    found = parse_uint(value, name)
    if found >= MILLISECONDS_THRESHOLD:
        raise ValueError(f"{name}: seconds are needed, {found} looks like milliseconds")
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
        raise FileError(f"{name}: {kind} that cannot be unpacked: {error}") from None
    if len(raw) > CONTENT_BYTES_MAX:
        raise FileError(f"{name}: more than {CONTENT_BYTES_MAX >> 20} MiB when unpacked")
    return raw


def _open_decompressor(kind: str, content: BytesIO) -> tuple[Any, tuple[type[Exception], ...]]:
    """A file that unpacks the content, and what it raises for what is broken."""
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
    """JavaScript writes large whole numbers as 1e+22."""
    mantissa, _, exponent = text.lower().partition("e")
    whole, _, fraction = mantissa.partition(".")
    zeros = int(exponent or 0) - len(fraction)
    return int(whole + fraction) * 10**zeros if exponent and 0 <= zeros <= 80 else float(text)


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is no number")


def _blank_out(found: re.Match[str]) -> str:
    """Spaces in the place of what is not JSON, so that an error still names the right place."""
    kept: str | None = found[1]
    return kept if kept is not None else re.sub(r"[^\n]", " ", found[0])
