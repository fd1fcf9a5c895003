import json
from pathlib import Path

import pytest

from flashblocks.actors.component.chain_files import (
    read_chain_id,
    read_genesis_hash,
    read_genesis_number,
    read_jwt_secret,
)
from flashblocks.wire.keys import keys_of

HASH = "0x" + "ab" * 32


def test_explicit_genesis_hash_is_used(tmp_path: Path) -> None:
    assert read_genesis_hash(HASH, str(tmp_path / "genesis.json")) == b"\xab" * 32
    assert read_genesis_hash("AB" * 32, "") == b"\xab" * 32


def test_reads_genesis_hash_from_chain_json(tmp_path: Path) -> None:
    (tmp_path / "chain.json").write_text(json.dumps({"genesis_hash": HASH}))
    assert read_genesis_hash("", str(tmp_path / "genesis.json")) == b"\xab" * 32


def test_reads_hash_and_chain_id_from_rollup_json(tmp_path: Path) -> None:
    rollup = tmp_path / "rollup.json"
    rollup.write_text(json.dumps({"genesis": {"l2": {"hash": HASH, "number": 0}}, "l2_chain_id": 901}))
    assert read_genesis_hash("", str(rollup)) == b"\xab" * 32
    assert read_chain_id(str(rollup)) == 901


@pytest.mark.parametrize(
    ("chain", "file", "number"),
    [
        (None, {"genesis": {"l2": {"number": 42}}}, 42),
        (None, {"Genesis": {"L2": {"Number": 42}}}, 42),
        (None, {"number": "0x2a"}, 42),
        ({"genesis_hash": HASH}, {"number": "0x2a"}, 42),
        ({"genesis_number": 42}, {}, 42),
        (None, {"genesis": []}, 0),
    ],
)
def test_reads_genesis_number_from_any_file(tmp_path: Path, chain: dict | None, file: dict, number: int) -> None:
    if chain is not None:
        (tmp_path / "chain.json").write_text(json.dumps(chain))
    (tmp_path / "file.json").write_text(json.dumps(file))
    assert read_genesis_number(str(tmp_path / "file.json")) == number


@pytest.mark.parametrize("content", [None, "{", "{}", '{"genesis_hash": "0x12"}'])
def test_missing_or_invalid_hash_error_names_the_option(tmp_path: Path, content: str | None) -> None:
    if content is not None:
        (tmp_path / "chain.json").write_text(content)
    with pytest.raises(ValueError, match=r"genesis_hash|--genesis-hash"):
        read_genesis_hash("", str(tmp_path / "genesis.json"))


@pytest.mark.parametrize("prefix", ["", "0x"])
def test_a_jwt_secret_with_and_without_prefix(tmp_path: Path, prefix: str) -> None:
    (tmp_path / "jwt").write_text(prefix + "cd" * 32 + "\n")
    assert keys_of(read_jwt_secret(str(tmp_path / "jwt"))).current == b"\xcd" * 32
    assert read_jwt_secret("") is None


def test_rejects_short_jwt_secret(tmp_path: Path) -> None:
    (tmp_path / "jwt").write_text("cd" * 31)
    with pytest.raises(ValueError, match="32 bytes"):
        read_jwt_secret(str(tmp_path / "jwt"))
