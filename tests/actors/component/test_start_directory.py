"""Relative paths keep their meaning for processes in another directory, also once the first one is deleted."""

from pathlib import Path

import pytest

from flashblocks.actors.component.start_directory import absolute_path, with_absolute_paths
from flashblocks.cli.main import main


@pytest.fixture
def checkout(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (path := tmp_path / "checkout").mkdir()
    monkeypatch.chdir(path)
    return path


def test_parent_is_resolved_as_by_the_kernel_and_later_links_stay(checkout: Path, tmp_path: Path) -> None:
    (tmp_path / "a/b").mkdir(parents=True)
    (checkout / "link").symlink_to(tmp_path / "a/b")
    assert absolute_path("../chain") == tmp_path / "chain"
    assert absolute_path("link/../chain") == tmp_path / "a/chain"
    assert absolute_path("../checkout/link") == checkout / "link"


def test_paths_in_variables_become_absolute_and_other_values_stay(checkout: Path, tmp_path: Path) -> None:
    same = {"LD_LIBRARY_PATH": "$ORIGIN/../lib", "RAY_AUTH_TOKEN_PATH": "~/token", "TMP": "", "LANG": "C"}
    given = {"PATH": "bin::/bin", "TMPDIR": "../tmp", "OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE": "ca.pem"}
    assert with_absolute_paths(given | same) == same | {
        "PATH": f"{checkout}/bin:{checkout}:/bin",
        "TMPDIR": f"{tmp_path}/tmp",
        "OTEL_EXPORTER_OTLP_TRACES_CERTIFICATE": f"{checkout}/ca.pem",
    }
    checkout.rmdir()
    assert with_absolute_paths(given)["PATH"] == "/bin"


def test_command_in_a_deleted_directory_says_why_a_relative_path_fails(checkout: Path, capsys) -> None:
    checkout.rmdir()
    assert main(["restore", "backup", "--data-dir", "chain"]) == 1
    assert "the current directory was deleted" in capsys.readouterr().err
