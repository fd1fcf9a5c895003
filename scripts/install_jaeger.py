"""Installs a pinned Jaeger from conda-forge into this Python's environment, unless `up --jaeger` finds one.

The conda client and its downloads stay in a staging directory. Jaeger is one static binary, so one rename installs it.
"""

import fcntl
import os
import platform
import shutil
import sys
import textwrap
from pathlib import Path

from steps import PIP_INSTALL, StepFailed, run_installer, run_step

from flashblocks.actors.cluster.jaeger import (
    DOWNLOAD_PAGE,
    INSTALLED_JAEGER,
    JAEGER,
    JAEGER_V1,
    JaegerError,
    find_jaeger,
)

VERSION = "1.31.0"
MACHINE = "x86_64"
SHA256 = "2023dd489e901052100a6ca47fd29d7f569db9493332460eb2e0ea6cd9ca95ac"
SCRIPTS = Path(__file__).parent
STAGING = Path(sys.prefix, "jaeger-download")
REMEDY = (
    f"download Jaeger from {DOWNLOAD_PAGE}, and put its binary on the PATH. Then repeat the command. "
    "Without Jaeger, `flashblocks trace` shows the same traces in the terminal."
)


def has_jaeger() -> bool:
    """Return whether `up --jaeger` would work."""
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        return False
    return True


def download() -> Path:
    """Download Jaeger into `STAGING`, and return its binary. Raises `StepFailed`."""
    client = STAGING / "client"
    variables = {**os.environ, "TMPDIR": str(STAGING)}
    run_step(
        [*PIP_INSTALL, "--only-binary=:all:", "--no-compile", "--target", client, "-r", SCRIPTS / "conda-client.lock"],
        lambda _: "downloading the conda client, py-rattler",
        variables,
    )
    run_step(
        [sys.executable, SCRIPTS / "conda_install.py", f"{JAEGER_V1}=={VERSION}[sha256={SHA256}]", STAGING],
        lambda output: "downloading Jaeger" if output else "reading the index of conda-forge",
        {**variables, "PYTHONPATH": str(client)},
    )
    return STAGING / "prefix" / "bin" / JAEGER_V1


def install() -> None:
    """Install Jaeger if there is none, or exit with what to do instead."""
    shutil.rmtree(STAGING, ignore_errors=True)  # an installation that was killed leaves it
    if has_jaeger():
        return
    if platform.machine() != MACHINE:
        sys.exit(textwrap.fill(f"The pinned Jaeger runs only on {MACHINE}. On {platform.machine()}, {REMEDY}"))
    print(f"installing Jaeger {VERSION} from conda-forge: 50 MB, less than a minute", flush=True)
    try:
        STAGING.mkdir()
        download().replace(INSTALLED_JAEGER)
    except StepFailed as error:
        advice = f"Jaeger could not be downloaded. Connect to the network, or set https_proxy, or {REMEDY}"
        sys.exit(f"{error}\n\n{textwrap.fill(advice)}")
    except OSError as error:
        sys.exit(f"Jaeger could not be installed: {error}")
    finally:
        shutil.rmtree(STAGING, ignore_errors=True)


def main() -> None:
    """Install, after any other installer of Jaeger in this environment has exited."""
    fcntl.flock(os.open(sys.prefix, os.O_RDONLY), fcntl.LOCK_EX)
    install()


if __name__ == "__main__":
    run_installer(main)
