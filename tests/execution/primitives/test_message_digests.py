"""Digests of text and typed data match those of eth-account."""

from typing import Any

import pytest
from eth_account import Account
from eth_account.messages import encode_defunct, encode_typed_data

from flashblocks.execution.primitives.message_digests import text_digest, typed_data_digest
from flashblocks.execution.primitives.signing import sign_digest
from flashblocks.wire.hexadecimal import WireError

KEY = b"\x17" * 32
DOMAIN = {"name": "Mail", "version": "1", "chainId": 901, "verifyingContract": "0x" + "cc" * 20}
DOMAIN_TYPE = [
    {"name": "name", "type": "string"},
    {"name": "version", "type": "string"},
    {"name": "chainId", "type": "uint256"},
    {"name": "verifyingContract", "type": "address"},
]


def struct(**fields: str) -> list[dict[str, str]]:
    return [{"name": name, "type": kind} for name, kind in fields.items()]


MAIL = {
    "types": {
        "EIP712Domain": DOMAIN_TYPE,
        "Mail": struct(to="Person[]", sender="Person", text="string", hashes="bytes32[2]", raw="bytes", ok="bool"),
        "Person": struct(wallet="address", amounts="int64[]", tag="bytes4", pet="Animal"),
        "Animal": struct(legs="uint8"),
    },
    "primaryType": "Mail",
    "domain": DOMAIN,
    "message": {
        "to": [{"wallet": "0x" + "01" * 20, "amounts": [-5, 2**62], "tag": "0x01020304", "pet": {"legs": 4}}],
        "sender": {"wallet": "0x" + "02" * 20, "amounts": [], "tag": "0xffffffff", "pet": {"legs": 255}},
        "text": "grüezi",
        "hashes": ["0x" + "aa" * 32, "0x" + "bb" * 32],
        "raw": "0x1234567890",
        "ok": True,
    },
}


def signature(digest: bytes) -> tuple[int, int, int]:
    r, s, parity = sign_digest(digest, KEY)
    return r, s, 27 + parity


def test_text_digest_matches_eth_account() -> None:
    for text in (b"", b"hello", bytes(1_000)):
        known = Account.sign_message(encode_defunct(text), KEY)
        assert signature(text_digest(text)) == (known.r, known.s, known.v)


def test_typed_data_digest_matches_eth_account() -> None:
    known = Account.sign_message(encode_typed_data(full_message=MAIL), KEY)
    assert signature(typed_data_digest(MAIL)) == (known.r, known.s, known.v)
    without: dict[str, Any] = {
        **MAIL,
        "types": {name: t for name, t in MAIL["types"].items() if name != "EIP712Domain"},
    }  # type: ignore[attr-defined]
    assert typed_data_digest(without) == typed_data_digest(MAIL), "the domain type is inferred if omitted"


def test_accepts_all_integer_formats_and_rejects_bad_values() -> None:
    def digest(value: Any, kind: str = "uint256") -> bytes:
        types = {"EIP712Domain": DOMAIN_TYPE, "One": struct(value=kind)}
        return typed_data_digest({"types": types, "primaryType": "One", "domain": DOMAIN, "message": {"value": value}})

    assert digest(10) == digest("10") == digest("0xa") != digest(11)
    assert digest("-1", "int8") == digest(-1, "int8")
    for value, kind in ((256, "uint8"), (-1, "uint8"), (128, "int8"), ("x", "uint8"), (None, "uint8"), (True, "uint8")):
        with pytest.raises(WireError):
            digest(value, kind)
    for value, kind in (("0x12", "bytes2"), (1, "string"), ("yes", "bool"), ([1], "uint8[2]"), ({}, "Unknown")):
        with pytest.raises(WireError):
            digest(value, kind)


@pytest.mark.parametrize("field", ["types", "primaryType", "domain", "message"])
def test_error_names_missing_field(field: str) -> None:
    with pytest.raises(WireError, match=r"types|primaryType|domain|Mail"):
        typed_data_digest({name: value for name, value in MAIL.items() if name != field})
    with pytest.raises(WireError):
        typed_data_digest({**MAIL, field: [[]]})


def test_rejects_deeply_nested_recursive_type() -> None:
    types = {"Node": struct(next="Node[]")}
    value: dict[str, Any] = {"next": []}
    for _ in range(100):
        value = {"next": [value]}
    with pytest.raises(WireError, match="nested too deeply"):
        typed_data_digest({"types": types, "primaryType": "Node", "domain": {}, "message": value})


def test_rejects_too_many_types() -> None:
    types = {f"T{number}": struct(next=f"T{number + 1}") for number in range(300)}
    with pytest.raises(WireError, match="types: at most"):
        typed_data_digest({"types": {**types, "T300": []}, "primaryType": "T0", "domain": {}, "message": {}})


@pytest.mark.parametrize(
    "kind", ["uint99999999999", "uint264", "uint7", "int0", "int" + "9" * 5_000, "uint8[" + "9" * 5_000 + "]", "uint٣"]
)
def test_rejects_malformed_type_names(kind: str) -> None:
    typed = {
        "types": {"A": struct(a=kind)},
        "primaryType": "A",
        "domain": {},
        "message": {"a": [1] if "[" in kind else 1},
    }
    with pytest.raises(WireError, match=r"A\.a: expected"):
        typed_data_digest(typed)
