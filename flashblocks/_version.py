"""The package's version. setup.py runs this file too, so it imports only the standard library."""

import subprocess
from functools import cache
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path

DISTRIBUTION = "flashblocks-ha"  # the name in pyproject.toml
GIT_S_MAX = 10.0


def with_commit(release: str, root: Path) -> str:
    """Return a development version with the commit of the git checkout at `root`, such as 0.4.0.dev0+g1a2b3c4d."""
    if ".dev" not in release or not (root / ".git").exists():
        return release
    try:
        command = ["git", "--git-dir", str(root / ".git"), "rev-parse", "--short=8", "HEAD"]
        commit = subprocess.run(command, capture_output=True, text=True, timeout=GIT_S_MAX, check=True).stdout.strip()
    except (OSError, subprocess.SubprocessError):
        return release
    return f"{release.partition('+')[0]}+g{commit}"


@cache
def package_version() -> str:
    """Return the version of the running code, or "unknown" in a checkout that is not installed."""
    try:
        return with_commit(version(DISTRIBUTION), Path(__file__).parents[1])  # an editable install follows the checkout
    except PackageNotFoundError:
        return "unknown"
