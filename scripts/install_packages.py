"""Installs a lock file into this Python's environment, and shows the progress: install_packages.py FILE"""

import os
import re
import shutil
import sys
import sysconfig
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "cli" / "install"))  # the package is not installed yet

from steps import PIP_INSTALL, StepFailed, run_installer, run_step

SITE_PACKAGES = Path(sysconfig.get_path("purelib"))
NO_NETWORK = "pip cannot reach its package index. Connect to the network, or set https_proxy,\nand repeat the command."


def describe_progress(output: str, installed: int) -> str:
    """Say how far pip is. It prints nothing while it installs, which takes longest."""
    if wanted := re.search(r"^Installing collected packages: (.*)", output, re.MULTILINE):
        return f"installed {installed} of {len(wanted[1].split())} packages"
    names = re.findall(r"^Collecting ([\w.-]+)", output, re.MULTILINE)
    return f"downloading package {len(names)}, {names[-1]}" if names else "looking for the packages"


def find_installed() -> set[Path]:
    """Return the metadata directories of the packages that are complete. pip adds INSTALLER after their files."""
    return {path.parent for path in SITE_PACKAGES.glob("*.dist-info/INSTALLER")}


def install() -> None:
    """Run pip, or exit with its errors."""
    before = find_installed()
    for metadata in set(SITE_PACKAGES.glob("*.dist-info")) - before:
        shutil.rmtree(metadata)  # pip was interrupted, and would now regard this package as installed
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as downloads:
        try:
            run_step(
                [*PIP_INSTALL, "-r", sys.argv[1]],
                lambda output: describe_progress(output, len(find_installed() - before)),
                {**os.environ, "TMPDIR": downloads},
            )
        except StepFailed as error:
            sys.exit(f"{error}\n\n{NO_NETWORK}" if "Retrying" in str(error) else str(error))


if __name__ == "__main__":
    run_installer(install)
