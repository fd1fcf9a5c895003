"""`make` creates its virtual environment with the one supported Python."""

import os
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
VERSION = (ROOT / ".python-version").read_text().strip()
# It has the version in its name, and creates an environment in which installations succeed.
PYTHON = """#!/bin/sh
version=${0##*/python}
case $1 in
--version) echo "Python $version.1" ;;
-m) mkdir -p "$3/bin" "$3/lib/python$version" && touch "$3/pyvenv.cfg" "$3/bin/pip$version"
    echo '#!/bin/sh' >"$3/bin/python" && chmod +x "$3/bin/python" ;;
esac
"""


def make_setup(directory: Path, *words: str) -> subprocess.CompletedProcess[str]:
    command = [shutil.which("make"), "--file", ROOT / "Makefile", "setup", *words]
    variables = {"PATH": f"{directory}:{os.defpath}"}
    return subprocess.run(command, cwd=directory, env=variables, capture_output=True, text=True, check=False)


@pytest.fixture
def checkout(tmp_path):
    """A checkout with a complete environment of Python 3.13."""
    for version in ("3.13", VERSION, "3.15"):
        (tmp_path / f"python{version}").write_text(PYTHON)
        (tmp_path / f"python{version}").chmod(0o700)
    subprocess.run([tmp_path / "python3.13", "-m", "venv", tmp_path / ".venv"], check=True)
    for name in ("requirements.lock", "pyproject.toml", ".venv/.installed"):
        (tmp_path / name).touch()
    return tmp_path


def test_environment_of_another_python_is_replaced_once(checkout):
    done = make_setup(checkout)
    assert done.returncode == 0 and "replacing .venv, which has python3.13" in done.stdout
    assert os.listdir(checkout / ".venv/lib") == [f"python{VERSION}"]
    assert (checkout / ".venv/.installed").exists()
    done = make_setup(checkout, "PYTHON=missing")
    assert done.returncode == 0 and "installing" not in done.stdout


def test_directory_that_is_no_environment_is_not_replaced(checkout):
    (checkout / "prefix/lib").mkdir(parents=True)
    (checkout / "prefix/lib/libshop.so").touch()
    done = make_setup(checkout, "VENV=prefix")
    assert done.returncode != 0 and "prefix is no virtual environment" in done.stdout
    assert (checkout / "prefix/lib/libshop.so").exists()


@pytest.mark.parametrize("python", ["python3.13", "python3.15", "missing"])
def test_other_python_is_refused_and_the_environment_stays(checkout, python):
    done = make_setup(checkout, f"PYTHON={python}")
    assert done.returncode and f"Python {VERSION} is needed, and {python} is" in done.stdout
    assert os.listdir(checkout / ".venv/lib") == ["python3.13"]


def test_package_and_deployment_files_name_the_same_python():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["requires-python"].startswith(f">={VERSION},")
    for name, text in {
        "Dockerfile": f"FROM python:{VERSION}-slim\n",
        "docs/kuberay.yaml": f"/usr/local/lib/python{VERSION}/site-packages/",
        "cluster.yaml": f".cluster-setup.sh python{VERSION}\n",
        "cluster-setup.sh": f"\nVERSION={VERSION}\n",
    }.items():
        assert text in (ROOT / name).read_text(), name
