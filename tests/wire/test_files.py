"""Tests for reading files: any encoding gives the same value, and errors name the position but not the content."""

import gzip
import json
import tracemalloc
from collections.abc import Callable
from compression import zstd
from pathlib import Path
from typing import Any

import pytest

from flashblocks.wire import files
from flashblocks.wire.files import FileError, decode_text, parse_json, parse_uint, parse_unix_seconds, read_json

VALUE = {"a": [1, 10**22, 1.5, -3], "text": 'http://x,] \\" // é'}
ENCODERS: dict[str, Callable[[str], bytes]] = {
    "clean": str.encode,
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "UTF-16 of Windows": lambda text: text.encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "gzip": lambda text: gzip.compress(text.encode()),
    "zstd": lambda text: zstd.compress(text.encode()),
    "a comment and a trailing comma": lambda text: text.replace("\n}", ', // "}"\n /* , */ }').encode(),
    "JavaScript's numbers": lambda text: text.replace("1" + "0" * 22, "1e+22").encode(),
}


def to_plain_json(value: Any) -> str:
    return json.dumps(value, indent=1, ensure_ascii=False)


@pytest.mark.parametrize("saved", ENCODERS)
def test_file_encoding_does_not_change_the_value(saved: str, tmp_path: Path) -> None:
    path = tmp_path / "file.json"
    path.write_bytes(ENCODERS[saved](to_plain_json(VALUE)))
    assert read_json(path) == VALUE
    assert all(isinstance(number, int) for number in (read_json(path)["a"][1], read_json(path)["a"][3]))


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (b"", "f: the file is empty"),
        (b'{"a": 1,\n "b" 2}', "f, line 2, column 6: invalid JSON: Expecting ':' delimiter"),
        (b'{"a": 1, // one\n "b" 2,}', "f, line 2, column 6: invalid JSON: Expecting ':' delimiter"),
        (b'"a\xe9"', "f: invalid text encoding at byte 3: save the file as UTF-8"),
        (b"PK\x03\x04\xff\xfe", "f: the file is a zip archive: unpack it first"),
        (gzip.compress(b"1" * 99, mtime=0)[:-9], "f: corrupt gzip data"),
        (zstd.compress(b"1" * 99)[:-4], "f: corrupt zstd data"),
        (b"NaN", "f: invalid JSON: NaN is not a number"),
        (b"1e999", "f: invalid JSON: a number is out of range"),
        (b'{"a": 1, /* one\n two */ "b" 2}', "f, line 2, column 13: invalid JSON: Expecting ':' delimiter"),
        (b"[1]\n /*/", "f, line 2, column 2: invalid JSON: Unterminated comment"),
        (b"[" * 101 + b"]" * 101, "f: invalid JSON: nested deeper than the limit of 100 levels"),
        (rb'["]\\", "\"]", /* " ] */' * 101, "f: invalid JSON: nested deeper than the limit of 100 levels"),
        (b"9" * 5000, "f: invalid JSON: Exceeds the limit"),
    ],
)
def test_invalid_json_error_names_the_location(content: bytes, text: str) -> None:
    with pytest.raises(FileError) as rejected:
        parse_json(content, "f")
    assert str(rejected.value).startswith(text)
    assert "\n" not in str(rejected.value)


def test_brackets_in_strings_and_comments_do_not_count_as_nesting() -> None:
    text = '"' + "[" * 200
    assert parse_json(f"// {text}\n{json.dumps([text, text])}".encode(), "f") == [text, text]
    assert parse_json(b"[" * 100 + b"]" * 100, "f")


@pytest.mark.parametrize("saved", ["clean", "gzip", "zstd"])
def test_small_file_needs_little_memory(saved: str, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(ENCODERS[saved](to_plain_json(VALUE)))
    tracemalloc.start()
    try:
        assert read_json(tmp_path / "f") == VALUE
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()


def test_rejects_too_many_values() -> None:
    with pytest.raises(FileError, match="more than the limit of 16,000,000 JSON values"):
        parse_json(b"[" + b"{}," * 8_000_000 + b"{}]", "f")


def test_rejects_text_longer_than_the_caller_allows(tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(gzip.compress(b"x" * 1001))
    with pytest.raises(FileError, match="longer than the limit of 1,000 characters"):
        files.read_text(tmp_path / "f", 1000)


def test_rejects_endless_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "FILE_BYTES_MAX", 1 << 20)
    with pytest.raises(FileError, match="larger than the limit of 1 MiB"):
        read_json("/dev/zero")


def test_rejects_oversized_decompressed_content(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "UNPACKED_BYTES_MAX", 1 << 20)
    with pytest.raises(FileError, match="more than 1 MiB when unpacked"):
        decode_text(gzip.compress(bytes((1 << 20) + 1)), "f")


@pytest.mark.parametrize(
    ("value", "number"), [(901, 901), ("901", 901), ("0x385", 901), (" 0X385\n", 901), (10**30, 10**30), (901.0, 901)]
)
def test_parses_hex_decimal_and_plain_numbers(value: object, number: int) -> None:
    assert parse_uint(value, "chainId") == number


def test_rejects_milliseconds_as_seconds() -> None:
    assert parse_unix_seconds("1768323747", "l2_time") == 1_768_323_747
    with pytest.raises(ValueError, match="l2_time: expected seconds, but 1768323747000 looks like milliseconds"):
        parse_unix_seconds(1_768_323_747_000, "l2_time")


@pytest.mark.parametrize("value", [-1, True, 1.5, "soon", "", "0x", "1_000", "١", None, [1], 1 << 256, "9" * 5000])
def test_invalid_number_error_names_the_field(value: object) -> None:
    with pytest.raises(ValueError, match=r"^config\.chainId: "):
        parse_uint(value, "config.chainId")
