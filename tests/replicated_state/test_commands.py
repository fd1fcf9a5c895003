"""Tests of the command codec: golden bytes (a disk and wire format), round trips and invalid input."""

import msgspec
import pytest

from flashblocks.replicated_state.commands import (
    Append,
    Claim,
    CommandError,
    Rewind,
    Seal,
    SealWithPayload,
    decode_command,
    encode_command,
)

GOLDEN = [
    (Claim(7, "sequencer-0"), "93a16307ab73657175656e6365722d30"),
    (
        Append(7, "a", b"12345678", 5, 0, b"p" * 32, b"h" * 32, b"d" * 32, b"body"),
        "9ba16107a161c40831323334353637380500c420"
        + "70" * 32
        + "c420"
        + "68" * 32
        + "c420"
        + "64" * 32
        + "c404626f6479a0",
    ),
    (Seal(7, "a", 5, b"12345678", 9, b"h" * 32), "98a17307a16105c408313233343536373809c420" + "68" * 32 + "00"),
    (
        SealWithPayload(7, "a", 5, b"p" * 32, b"h" * 32, b"whole"),
        "98a16207a16105c420" + "70" * 32 + "c420" + "68" * 32 + "c40577686f6c6500",
    ),
    (Rewind(8, "a", 4, b"h" * 32, "why"), "96a17208a16104c420" + "68" * 32 + "a3776879"),
]


@pytest.mark.parametrize(("command", "encoded"), GOLDEN, ids=lambda value: type(value).__name__)
def test_command_encoding_matches_golden_bytes(command, encoded):
    assert encode_command(command).hex() == encoded
    assert decode_command(bytes.fromhex(encoded)) == command


def test_decodes_legacy_append_without_traceparent():
    named = Append(7, "a", b"12345678", 5, 0, b"p" * 32, b"h" * 32, b"d" * 32, b"body", "00-1-2-01 ab")
    assert decode_command(encode_command(named)) == named
    old = "9a" + encode_command(msgspec.structs.replace(named, traceparent="")).hex()[2:-2]
    assert decode_command(bytes.fromhex(old)) == msgspec.structs.replace(named, traceparent="")


def test_decodes_legacy_seal_without_finalized_number():
    old = "97a17307a16105c408313233343536373809c420" + "68" * 32
    assert decode_command(bytes.fromhex(old)) == Seal(7, "a", 5, b"12345678", 9, b"h" * 32)


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\xc0",
        b"\x93\xa1z\x01\xa1a",
        b"\x93\xa1c\xa1x\xa1a",
        b"\x92\xa1c\x01",
        encode_command(Claim(1, "a")) + b"\x00",
        encode_command(Claim(1, "a"))[:-1] + b"\xff",
    ],
)
def test_invalid_bytes_raise_command_error(data):
    with pytest.raises(CommandError):
        decode_command(data)
