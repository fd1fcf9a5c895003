"""The setup commands of cluster.yaml, run offline in a temporary home directory."""

import os
import re
import shutil
import site
import stat
import subprocess
import sys
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

import pytest
from packaging.requirements import Requirement

yaml = pytest.importorskip("yaml")

ROOT = Path(__file__).parents[2]
RUN_S_MAX = 150.0


def packages_differing_from_lock() -> list[str]:
    """Return the locked packages that are missing from this environment or have a different version."""
    lacking = []
    for line in re.findall(r"^([a-z].*?) *\\$", (ROOT / "requirements.lock").read_text(), re.M):
        locked = Requirement(line)
        if locked.marker and not locked.marker.evaluate():
            continue  # applies to another Python version or platform
        try:
            if version(locked.name) not in locked.specifier:
                lacking.append(locked.name)
        except PackageNotFoundError:
            lacking.append(locked.name)
    return lacking


def run(home: Path, command: str) -> str:
    """Run *command* in a shell in the user's home directory, as Ray's launcher does."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        ["bash", "-c", command],
        env={"HOME": str(home), "PATH": path, "PIP_NO_INDEX": "1", "LANG": "C.UTF-8"},
        cwd=home,
        capture_output=True,
        text=True,
        timeout=RUN_S_MAX,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.stdout}{done.stderr}"
    return done.stdout


def modules(root: Path, package: str) -> set[Path]:
    """Return the module paths of *package*, relative to *root*."""
    return {path.relative_to(root) for path in (root / package).rglob("*.py")}


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.skipif(bool(packages_differing_from_lock()), reason="the environment is not the one of requirements.lock")
def test_setup_commands_install_package_and_are_idempotent(tmp_path: Path) -> None:
    config = yaml.safe_load((ROOT / "cluster.yaml").read_text())
    for target, source in config["file_mounts"].items():
        if target.startswith("~/.flashblocks/tree/"):
            place = tmp_path / target.removeprefix("~/")
            place.parent.mkdir(parents=True, exist_ok=True)
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, place, symlinks=True)  # keep symlinks, as rsync does
            else:
                shutil.copy(ROOT / source, place)
    (tmp_path / ".flashblocks").chmod(0o755)  # as Ray creates it
    run(tmp_path, "python3.14 -m venv ~/.flashblocks/venv")
    (packages,) = (tmp_path / ".flashblocks/venv/lib").glob("python*/site-packages")
    # Reuse this environment's locked packages, so that nothing is downloaded.
    (packages / "locked.pth").write_text("\n".join(site.getsitepackages()))
    for command in config["setup_commands"] * 2:  # a rebooted head runs them again
        run(tmp_path, command)
    assert stat.S_IMODE((tmp_path / ".flashblocks").stat().st_mode) == 0o700
    assert (tmp_path / ".bashrc").read_text().count("flashblocks/venv") == 1
    output = run(
        tmp_path, '. ~/.bashrc; flashblocks ray ports; python -c "import flashblocks.actors as a; print(a.__file__)"'
    )
    assert "GCS" in output
    assert output.splitlines()[-1].startswith(str(packages)), "the delivered package, not this repository"
    assert modules(tmp_path / ".flashblocks/tree", "flashblocks") <= modules(packages, "flashblocks")
    for folder in ("raft", "tracing", "actors", "chaos", "cli"):
        assert modules(tmp_path / ".flashblocks/tree", folder) <= modules(packages / "flashblocks", folder)
