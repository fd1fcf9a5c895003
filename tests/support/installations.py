"""Creates installations of an earlier release or of a made-up next one, next to the running one."""

import shutil
import subprocess
import sysconfig
import tempfile
import venv
from pathlib import Path

import pytest

import flashblocks
from flashblocks._version import DISTRIBUTION
from flashblocks.actors.component.version import Version
from flashblocks.wire.protocol import PROTOCOL, VersionRange
from tests.support.archives import unpack

RELEASES = {
    "0.2.0": "77b6e22d",
    "0.3.0": "ac7aa048",
    "0.3.0+8f4c52ad": "8f4c52ad",
    "0.4.0": "a4c96661",
    "0.4.0+4249cf53": "4249cf53",
    "0.5.0": "2ffb8c7a",  # aeaa217f counts as released too, and has the same code
    "0.6.0": "e54c30c3",  # ff2f0b87 counts as released too, and has the same code
    "0.7.0": "6b8ede54",
    "0.8.0": "999c6165",
}
"""The commit of each release. The data of all must open. None runs together with this code, which needs a stop."""
PREVIOUS_RELEASE = list(RELEASES)[-1]
NEXT = Version("99.0.0", VersionRange(PROTOCOL.highest, PROTOCOL.highest + 1))


def _create_environment(directory: Path, package: Path, release: str) -> Path:
    """Create a virtual environment with a copy of *package*. It uses the running environment's dependencies."""
    venv.create(directory, symlinks=True)
    python = directory / "bin" / "python"
    packages = site_packages(python)
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    shutil.copytree(package, packages / "flashblocks")
    add_distribution(python, DISTRIBUTION, release)
    return python


def check_out_release(release: str, directory: Path, *paths: str) -> Path:
    """Put the files of a release or commit, or only its *paths*, into *directory*. Skip the test without the commit."""
    commit = RELEASES.get(release, release)
    with tempfile.NamedTemporaryFile() as archive:
        command = ["git", "-C", Path(__file__).parents[2], "archive", f"--output={archive.name}", commit, *paths]
        if shutil.which("git") is None or subprocess.run(command, capture_output=True, check=False).returncode:
            pytest.skip(f"needs git and a clone that has commit {commit}")
        unpack(Path(archive.name), directory)
    return directory


def create_released_installation(release: str, directory: Path) -> Path:
    """Install a release from the repository's history, and return its interpreter."""
    return _create_environment(directory, check_out_release(release, directory / "source") / "flashblocks", release)


def create_installation(directory: Path, release: str, protocol: VersionRange) -> Path:
    """Install a copy of this code as another release, and return its interpreter."""
    python = _create_environment(directory, Path(flashblocks.__file__).parent, release)
    line = "PROTOCOL = VersionRange({0.lowest}, {0.highest})"
    edit_source(python, "wire/protocol.py", line.format(PROTOCOL), line.format(protocol))
    return python


def site_packages(python: Path) -> Path:
    """Return the directory of an installation's packages."""
    return Path(sysconfig.get_path("purelib", "venv", {"base": str(python.parents[1])}))


def add_distribution(python: Path, name: str, version: str) -> None:
    """Make an installation report this version of a package."""
    info = site_packages(python) / f"{name.replace('-', '_')}-{version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")


def edit_source(python: Path, module: str, old: str, new: str) -> None:
    """Replace the only occurrence of *old* in a file of an installation's package."""
    path = site_packages(python) / "flashblocks" / module
    text = path.read_text()
    assert text.count(old) == 1, f"{module} contains {old!r} {text.count(old)} times"
    path.write_text(text.replace(old, new))
