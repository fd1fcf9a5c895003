"""Creates a second installation of this release, as the next release would be installed next to a running one."""

import shutil
import sysconfig
import venv
from pathlib import Path

import flashblocks
from flashblocks.tracing.upstream_metrics import DISTRIBUTION
from flashblocks.wire.protocol import PROTOCOL, VersionRange


def create_installation(directory: Path, release: str, protocol: VersionRange) -> Path:
    """Create a virtual environment with its own copy of the code, and return its interpreter.

    The dependencies are those of the running environment, so nothing is downloaded.
    """
    venv.create(directory, symlinks=True)
    python = directory / "bin" / "python"
    packages = site_packages(python)
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    shutil.copytree(Path(flashblocks.__file__).parent, packages / "flashblocks")
    add_distribution(python, DISTRIBUTION, release)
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
