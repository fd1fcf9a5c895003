"""The plugin's options, and the pytest examples when run as a user would run them."""

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from flashblocks.cli.pytest_plugin import up_arguments
from tests.cli.example_projects import run_example

EXAMPLES = Path(__file__).parents[3] / "examples"


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_the_pytest_example_passes(tmp_path: Path) -> None:
    assert "3 passed" in run_example(EXAMPLES / "pytest", tmp_path)


@pytest.mark.cluster
@pytest.mark.extended
@pytest.mark.timeout(400)
def test_the_chaos_examples_pass(tmp_path: Path) -> None:
    """The limit on the gap is raised, because no test may depend on the machine's speed."""
    expected = "3 passed" if os.geteuid() == 0 and shutil.which("nft") else "2 passed, 1 skipped"
    assert expected in run_example(EXAMPLES / "chaos", tmp_path, GAP_MS_MAX="60000")


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_fixture_needs_no_script_beside_the_interpreter(tmp_path: Path) -> None:
    """An environment that inherits its packages has none, as after `pip install --user`."""
    venv.create(tmp_path / "env", symlinks=True)
    (site,) = tmp_path.glob("env/lib/*/site-packages")
    (site / "inherited.pth").write_text(f"import site; site.addsitedir({sysconfig.get_path('purelib')!r})\n")
    (tmp_path / "test_app.py").write_text("def test_app(flashblocks): assert flashblocks.call('eth_chainId')")
    subprocess.run([tmp_path / "env/bin/python", "-m", "pytest", "-q", "test_app.py"], cwd=tmp_path, check=True)


def test_loading_the_plugin_does_not_import_the_chaos_api() -> None:
    code = "import sys, flashblocks.cli.pytest_plugin; sys.exit('flashblocks.chaos' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.parametrize(
    "options", ["", "--groups 1", "--keep-blocks 0", "--data-dir new", "--groups many", "@missing"]
)
def test_options_add_to_the_defaults(options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert up_arguments(options) == ["--groups", "3", "--dev", "--no-page", *options.split()]


@pytest.mark.parametrize(
    "options",
    [
        "--dev",
        "--dev=false",
        "--no-dev-methods",
        "--keep-blocks=64",
        "@pruned",
        "--data-dir .",
        "--builder 4=b",
        "--address auto",
    ],
)
def test_options_that_choose_the_kind_of_chain_replace_the_defaults(
    options: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pruned").write_text("--keep-blocks 64")
    assert up_arguments(options) == options.split()


@pytest.mark.extended
@pytest.mark.parametrize(("options", "is_said"), [("--groups 1", True), ("--groups 1 --dev=false", False)])
def test_one_line_says_when_the_defaults_were_added(options: str, is_said: bool, tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text(f"[pytest]\nflashblocks_up = {options}\nfilterwarnings = error\n")
    (tmp_path / "test_app.py").write_text("def test_app(): pass")
    command = [sys.executable, "-m", "pytest", "-q", "--disable-plugin-autoload", "-p", "flashblocks"]
    lines = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True).stdout.splitlines()
    said = [line for line in lines if "--groups 3 --dev --no-page" in line and "--dev=false" in line]
    assert len(said) == is_said


@pytest.mark.extended
@pytest.mark.parametrize("name", ["missing", ""])
def test_a_named_cluster_that_is_not_running_is_never_replaced_by_a_local_one(name: str, tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(
        "from flashblocks.chaos.api import connect\n"
        "def test_fixture(flashblocks): pass\n"
        "def test_own_connection():\n    with connect(): pass"
    )
    command = [sys.executable, "-m", "pytest", "-q", f"--flashblocks-cluster={name}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 1 and f"no cluster named {name!r} is running" in done.stdout
    assert "1 failed, 1 error" in done.stdout and "used the running cluster" not in done.stdout
