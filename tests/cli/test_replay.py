"""Output and exit status of `flashblocks replay`."""

import json
from pathlib import Path

import pytest

from flashblocks.cli.main import main
from tests.support.vectors import SMALL_BLOCK


@pytest.fixture
def block() -> str:
    return str(SMALL_BLOCK)


def replay(capsys: pytest.CaptureFixture[str], *arguments: str) -> list[dict[str, object]]:
    assert main(["replay", "--json", *arguments]) == 0
    rows: list[dict[str, object]] = json.loads(capsys.readouterr().out)["files"]
    return rows


def test_json_output(block: str, capsys: pytest.CaptureFixture[str]) -> None:
    (row,) = replay(capsys, block, "--sub-blocks", "3")
    assert {"file", "hash_match", "gas", "cpu_ms", "mgas_per_s"} <= set(row)
    assert (row["file"], row["hash_match"], row["gas"]) == (block, True, 953_624)


def test_reports_unreadable_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["replay", str(tmp_path / "nothing.json")]) == 1
    assert "FileNotFoundError" in capsys.readouterr().out
