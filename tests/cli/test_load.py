"""`flashblocks load` validates its options before it looks for a cluster."""

from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.cli.main import main


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ([], "no cluster named 'default'"),
        (["--tps", "5"], "no cluster named 'default'"),
        (["--duration", "1"], "no cluster named 'default'"),
        (["--duration", "0"], "--duration must be greater than 0"),
        (["--tps", "5", "--duration", "0"], "--duration must be greater than 0"),
        (["--burst", "0"], "--burst must be greater than 0"),
        (["--burst", "10", "--tps", "5"], "cannot be combined"),
        (["--burst", "10"], "no cluster named 'default'"),
    ],
)
def test_rejects_invalid_load_options(
    words: list[str], text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "none"))
    assert main(["load", *words]) == 1
    assert text in capsys.readouterr().err
