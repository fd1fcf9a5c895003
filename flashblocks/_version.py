"""The package's version and build. setup.py runs this file too, so it imports only the standard library."""

import hashlib
import subprocess
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

DISTRIBUTION = "flashblocks-ha"  # the name in pyproject.toml
GIT_S_MAX = 10.0
BUILD_FILE = "_build.txt"
"""The file of a built package with its version and its build. Other releases read it, so lines may only be added."""
BUILD_DIGITS = 8


def with_commit(release: str, root: Path) -> str:
    """Return a development version with the commit of the tree at `root`, such as 0.4.0.dev0+g1a2b3c4d.

    That tree is a git checkout, or the copy of a built package that `ray up` has made.
    """
    if ".dev" not in release:
        return release
    if not (root / ".git").exists():
        built, _ = read_build(root / "flashblocks")
        return built if built.startswith(f"{release}+") else release
    try:
        command = ["git", "--git-dir", str(root / ".git"), "rev-parse", "--short=8", "HEAD"]
        commit = subprocess.run(command, capture_output=True, text=True, timeout=GIT_S_MAX, check=True).stdout.strip()
    except OSError, subprocess.SubprocessError:
        return release
    return f"{release.partition('+')[0]}+g{commit}"


def write_build(package: Path, release: str) -> None:
    """Record *release* in a built *package*, with a hash of the package's files as its build."""
    digest = hashlib.sha256(release.encode())
    for path in sorted(package.rglob("*")):
        if path.is_file() and path.suffix != ".pyc" and path != package / BUILD_FILE:
            digest.update(bytes(path.relative_to(package)) + hashlib.sha256(path.read_bytes()).digest())
    (package / BUILD_FILE).write_text(f"{release}\n{digest.hexdigest()[:BUILD_DIGITS]}\n")


def read_build(package: Path = Path(__file__).parent) -> tuple[str, str]:
    """Return the version and the build of *package*. Both are empty for a checkout."""
    try:
        release, build, *_ = (package / BUILD_FILE).read_text().split()
    except OSError, ValueError:
        return "", ""
    return release, build


@cache
def package_version() -> str:
    """Return the version of the running code, or "unknown" in a checkout that is not installed."""
    try:
        return with_commit(version(DISTRIBUTION), Path(__file__).parents[1])  # an editable install follows the checkout
    except PackageNotFoundError:
        return "unknown"
