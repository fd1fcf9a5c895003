"""The CLI entry point: fast help, unknown commands, option files and one-line errors."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from flashblocks.actors.component.terminal import wrap
from flashblocks.actors.hosts.ray_watchdog import WatchdogFiles
from flashblocks.cli.main import COMMANDS, main


@pytest.fixture(autouse=True)
def empty_run_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(ROOT_VARIABLE, str(tmp_path / "none"))
    monkeypatch.setenv("HOME", str(tmp_path))


@pytest.mark.parametrize("words", [[], ["--help"], ["-h"], ["help"]])
def test_help_names_every_command(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == 0
    output = capsys.readouterr().out
    assert all(f"  {name} " in output for name in COMMANDS)


def test_help_imports_no_slow_library() -> None:
    script = (
        "import sys, flashblocks.cli.main; flashblocks.cli.main.main(['--help'])\n"
        "slow = {'aiohttp', 'asyncio', 'ray', 'rich', 'web3', 'eth', 'websockets', 'structlog', 'msgspec'}\n"
        "print('loaded:', sorted(slow & set(sys.modules)))"
    )
    output = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout
    assert output.endswith("loaded: []\n")


@pytest.mark.parametrize("command", sorted(COMMANDS))
def test_every_command_has_help(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main([command, "--help"])
    assert end.value.code == 0
    assert f"usage: flashblocks {command}" in capsys.readouterr().out


def test_reports_unknown_command(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["upp"]) == 2
    assert "unknown command 'upp'" in capsys.readouterr().err


@pytest.mark.parametrize(
    "words", [["status"], ["watch"], ["leader", "show"], ["load", "--tps", "1", "--duration", "1"]]
)
def test_commands_suggest_up_when_no_cluster_runs(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == 1
    assert "no cluster named 'default' is running; start one with: flashblocks up" in capsys.readouterr().err


@pytest.mark.parametrize("words", [["status"], ["watch"], ["rewind", "1", "--reason", "test"]])
def test_suggested_command_can_be_pasted_at_80_columns(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(words) == 1
    assert "  flashblocks up --name default" in wrap(capsys.readouterr().err, 80).splitlines()


def test_down_succeeds_without_cluster(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["down"]) == 0
    assert main(["down", "--name", "other"]) == 0
    assert capsys.readouterr().out == "nothing is running\nother: was not running\n"


@pytest.mark.parametrize("words", [[], ["--name", "other"]])
def test_down_says_that_it_finds_no_cluster_without_ray(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    files = WatchdogFiles("192.0.2.7")
    files.create_root()
    files.log.touch()
    assert main(["down", *words]) == 0
    assert "Ray is not running on this host (192.0.2.7)" in capsys.readouterr().out


def test_down_suggests_address_option_when_only_ray_is_left(
    capsys: pytest.CaptureFixture[str],
) -> None:
    files = WatchdogFiles("192.0.2.7")
    files.create_root()
    lock = files.try_lock()
    assert lock is not None
    assert main(["down"]) == 0
    assert "flashblocks down --address auto" in capsys.readouterr().out
    os.close(lock)
    assert main(["down"]) == 0
    assert capsys.readouterr().out == "nothing is running\n"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (["up", "--groups", "10"], "--groups 10: must be between 1 and 9"),
        (["up", "--name", "Ä"], "--name 'Ä'"),
        (["up", "--flashblock-time", "3000"], "--flashblock-time 3000"),
    ],
)
def test_up_rejects_out_of_range_options_before_starting(
    words: list[str], text: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(words) == 1
    assert text in capsys.readouterr().err


def test_reads_options_from_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    option_file = tmp_path / "fleet"
    option_file.write_text(
        "--groups 3 --batcher ./op-batcher\n\n--op-node '0,1=./op-node'  # the third group keeps ours\n"
    )
    assert main(["up", f"@{option_file}"]) == 1
    assert "--batcher requires --op-node for every group" in capsys.readouterr().err


@pytest.mark.parametrize(
    "written",
    [
        "--groups 11",
        "# a fleet\n--groups 11 # too many\n--data-dir 'a # b'\n",
        "--groups \\\n  11",
        "\ufeff--groups\r\n11\r\n",
        "--op-node '0=./op-node --l1={l1_url}\n    --l2={engine_url}'\n--groups 11",
    ],
)
def test_option_file_uses_shell_syntax(written: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "fleet").write_bytes(written.encode())
    assert main(["up", f"@{tmp_path / 'fleet'}"]) == 1
    assert capsys.readouterr().err.startswith("flashblocks up: --groups 11: must be")


@pytest.mark.parametrize(("written", "text"), [(None, "No such file"), ("--name 'x", "No closing quotation")])
def test_reports_unreadable_option_file(
    written: str | None, text: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    if written is not None:
        (tmp_path / "fleet").write_text(written)
    assert main(["up", f"@{tmp_path / 'fleet'}"]) == 2
    assert f"@{tmp_path / 'fleet'}: {text}" in capsys.readouterr().err


def test_list_of_commands_fits_80_columns(capsys):
    assert main(["--help"]) == 0
    assert max(map(len, capsys.readouterr().out.splitlines())) <= 80
