"""Lenient readers for user-supplied text and JSON files.

Byte order marks, UTF-16, CRLF, gzip and zstd are handled transparently. JSON may contain the comments and trailing
commas that editors and JavaScript tools leave, and integers of any size. Errors name the file and the position but
never quote the content, which may be a secret. Time and memory grow linearly with the size, which is limited.
"""

import gzip
import json
import math
import re
import zlib
from collections.abc import Iterable
from io import BytesIO
from itertools import accumulate
from pathlib import Path
from typing import Any, BinaryIO, Final, NoReturn

from flashblocks.wire.named_values import unique_dict

FILE_BYTES_MAX: Final = 1 << 30
UNPACKED_BYTES_MAX: Final = 256 << 20
"""Limit on what a compressed file expands to. An alloc of a million accounts has about 100 MB."""
VALUES_MAX: Final = 16_000_000
"""Limit on the values and comments in a JSON file. An account of an alloc has two to eight values."""
DEPTH_MAX: Final = 100
CHUNK_BYTES: Final = 1 << 20

MILLISECONDS_THRESHOLD: Final = 10**11
"""Timestamps from this value on are assumed to be milliseconds; in seconds it is the year 5138."""
BYTE_ORDER_MARKS: Final = (b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff")

_COMPRESSION_MAGIC = {b"\x1f\x8b": "gzip", b"\x28\xb5\x2f\xfd": "zstd"}
_UNSUPPORTED_MAGIC = {b"PK\x03\x04": "a zip archive", b"\xfd7zXZ": "xz", b"BZh": "bzip2"}
# Each pattern matches the text up to the next comment or trailing comma, and then that. Neither backtracks.
_STRING = r'"(?:[^"\\]++|\\.)*+"?'
_UP_TO_COMMENT = re.compile(rf'((?:[^"/]++|{_STRING}|/(?![/*]))*+)(//[^\n]*+|/\*.*?(?:\*/|\Z)|)', re.DOTALL)
_UP_TO_TRAILING_COMMA = re.compile(rf'((?:[^",]++|{_STRING}|,(?!\s*+[\]}}]))*+)(,?)', re.DOTALL)
_TRAILING_COMMA = re.compile(r",\s*+[\]}]")
_NEITHER_QUOTE_NOR_BRACKET = bytes(byte for byte in range(256) if byte not in b'"[]{}')
_DEPTH_CHANGES = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # as signed bytes
_HEX = re.compile("0[xX][0-9a-fA-F]+")
_DECIMAL = re.compile("[0-9]+")


class FileError(ValueError):
    """A file has invalid content. The message names the file and the position."""


def read_text(path: Path | str, characters_max: int = FILE_BYTES_MAX) -> str:
    """Read a text file and normalize its line endings to LF. Raises FileError or OSError."""
    try:
        text = decode_text(_read_bytes(path), str(path))
    except MemoryError:
        raise _out_of_memory(str(path)) from None
    if len(text) > characters_max:
        raise FileError(f"{path}: longer than the limit of {characters_max:,} characters")
    return text


def read_json(path: Path | str, *, unique_keys: bool = False) -> Any:
    """Read the JSON value in a file. Raises FileError, with `unique_keys` also for a repeated key, or OSError."""
    return _parse_text(read_text(path), str(path), unique_keys)


def decode_text(content: bytes, name: str) -> str:
    """Decompress and decode `content` into text. Raises FileError, whose message starts with `name`."""
    raw = _decompress(content, name)
    # From the byte order mark, or from the zero bytes of ASCII in UTF-16 and UTF-32.
    encoding = json.detect_encoding(raw)
    try:
        text = raw.decode(encoding)
    except UnicodeDecodeError as error:
        kind = next((kind for magic, kind in _UNSUPPORTED_MAGIC.items() if raw.startswith(magic)), None)
        if kind:
            reason = f"the file is {kind}: unpack it first"
        elif encoding == "utf-8" and b"\0" in raw:
            reason = "the file is binary, not text"
        else:
            reason = f"invalid text encoding at byte {error.start + 1}: save the file as UTF-8"
        raise FileError(f"{name}: {reason}") from None
    return text.replace("\r\n", "\n").replace("\r", "\n") if "\r" in text else text


def parse_json(content: bytes, name: str) -> Any:
    """Parse `content` as JSON, keeping integers exact. Raises FileError, whose message starts with `name`."""
    try:
        return _parse_text(decode_text(content, name), name)
    except MemoryError:
        raise _out_of_memory(name) from None


def with_canonical_keys(obj: dict[str, Any], names: Iterable[str]) -> dict[str, Any]:
    """Return an object as Go's JSON decoder sees it: keys match `names` in any case, and null fields are absent."""
    by_folded_name = {name.casefold(): name for name in names}
    return {by_folded_name.get(key.casefold(), key): value for key, value in obj.items() if value is not None}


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


def _out_of_memory(name: str) -> FileError:
    return FileError(f"{name}: not enough memory to read the file; raise this process's memory limit")


def _read_bytes(path: Path | str) -> bytes:
    with open(path, "rb") as file:
        content = None if Path(path).stat().st_size > FILE_BYTES_MAX else _read_at_most(file, FILE_BYTES_MAX)
    if content is None:
        raise FileError(f"{path}: larger than the limit of {FILE_BYTES_MAX >> 20} MiB")
    return content


def _read_at_most(file: BinaryIO, bytes_max: int) -> bytes | None:
    """Return the rest of a stream, or None if it is longer. `file.read(bytes_max)` would allocate that much at once."""
    content = BytesIO()
    while chunk := file.read(CHUNK_BYTES):
        if content.tell() + len(chunk) > bytes_max:
            return None
        content.write(chunk)
    return content.getvalue()


def _decompress(content: bytes, name: str) -> bytes:
    kind = next((kind for magic, kind in _COMPRESSION_MAGIC.items() if content.startswith(magic)), "")
    if not kind:
        return content
    opened, errors = _open_decompressor(kind, BytesIO(content))
    try:
        with opened as file:
            raw = _read_at_most(file, UNPACKED_BYTES_MAX)
    except errors as error:
        raise FileError(f"{name}: corrupt {kind} data: {error}") from None
    if raw is None:
        raise FileError(
            f"{name}: more than {UNPACKED_BYTES_MAX >> 20} MiB when unpacked, the limit for compressed files; "
            "unpack it first"
        )
    return raw


def _open_decompressor(kind: str, content: BytesIO) -> tuple[Any, tuple[type[Exception], ...]]:
    """Return a decompressing reader for `content`, and the exception types that it raises for corrupt data."""
    if kind == "gzip":
        return gzip.GzipFile(fileobj=content), (OSError, EOFError, zlib.error)
    from compression import zstd  # a Python that was built without libzstd lacks it

    return zstd.ZstdFile(content), (EOFError, zstd.ZstdError)


def _parse_text(text: str, name: str, unique_keys: bool = False) -> Any:
    # Every value but the outermost follows one of the first three. Those in strings only make the limit stricter.
    if sum(text.count(mark) for mark in (",", "[", "{", "//", "/*") if mark[0] in text) > VALUES_MAX:
        raise FileError(f"{name}: more than the limit of {VALUES_MAX:,} JSON values")
    try:
        if "/" in text:
            text = _UP_TO_COMMENT.sub(_blank_out_comment, text)
        if _is_too_deep(text):
            raise ValueError(f"nested deeper than the limit of {DEPTH_MAX} levels")
        if _TRAILING_COMMA.search(text):
            text = _UP_TO_TRAILING_COMMA.sub(lambda found: found[1] + " " * len(found[2]), text)
        hook = unique_dict if unique_keys else None
        return json.loads(
            text, parse_float=_parse_exact_number, parse_constant=_reject_constant, object_pairs_hook=hook
        )
    except json.JSONDecodeError as error:
        if not text or text.isspace():
            raise FileError(f"{name}: the file is empty") from None
        raise FileError(f"{name}, line {error.lineno}, column {error.colno}: invalid JSON: {error.msg}") from None
    except ValueError as error:
        raise FileError(f"{name}: invalid JSON: {error}") from None
    except MemoryError:
        raise _out_of_memory(name) from None


def _is_too_deep(text: str) -> bool:
    """Return whether JSON without comments nests deeper than `DEPTH_MAX`. The parser could overflow the stack on it."""
    if "\\" in text:
        text = text.replace("\\\\", "").replace('\\"', "")
    # Dropping two adjacent quotes does not change which brackets are in strings, and leaves few strings.
    marks = text.encode().translate(_DEPTH_CHANGES, _NEITHER_QUOTE_NOR_BRACKET).replace(b'""', b"")
    changes = re.sub(b'"[^"]*+"?', b"", marks)
    return max(accumulate(memoryview(changes).cast("b")), default=0) > DEPTH_MAX


def _parse_exact_number(text: str) -> int | float:
    """Parse a JSON float, as an exact integer where possible: JavaScript writes large integers as 1e+22."""
    mantissa, _, exponent = text.lower().partition("e")
    whole, _, fraction = mantissa.partition(".")
    zeros = int(exponent or 0) - len(fraction)
    if exponent and 0 <= zeros <= 80:
        return int(whole + fraction) * int(10**zeros)
    if math.isinf(number := float(text)):
        raise ValueError("a number is out of range")
    return number


def _reject_constant(text: str) -> NoReturn:
    raise ValueError(f"{text} is not a number")


def _blank_out_comment(found: re.Match[str]) -> str:
    """Replace the comment with whitespace, so that error positions stay correct."""
    before, comment = found.groups("")
    if comment.startswith("/*") and not comment.endswith("*/", 2):
        raise json.JSONDecodeError("Unterminated comment", found.string, found.start(2))
    return before + "\n" * comment.count("\n") + " " * (len(comment) - comment.rfind("\n") - 1)
