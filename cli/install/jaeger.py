"""Installs a pinned Jaeger from conda-forge, unless `up --jaeger` finds one.

The conda client and its downloads stay in a staging directory. Jaeger is one static binary, so one rename installs it.
"""

import fcntl
import importlib.util
import os
import platform
import shutil
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from flashblocks.actors.cluster.jaeger import (
    DOWNLOAD_PAGE,
    JAEGER,
    JAEGER_V1,
    V1_WARNING,
    JaegerError,
    find_jaeger,
    installation_paths,
)
from flashblocks.cli.install.steps import PIP_INSTALL, StepFailed, run_step
from flashblocks.cli.output import CommandError, print_line

VERSION = "1.31.0"
MACHINE = "x86_64"
SHA256 = "2023dd489e901052100a6ca47fd29d7f569db9493332460eb2e0ea6cd9ca95ac"
CLIENT_LOCK = Path(__file__).with_name("conda-client.lock")
CONDA_INSTALL = Path(__file__).with_name("conda_install.py")
STAGING_NAME = ".jaeger-download"
REMEDY = (
    f"download Jaeger from {DOWNLOAD_PAGE}, and put its binary on the PATH. Then repeat the command. "
    "Without Jaeger, `flashblocks trace` shows the same traces in the terminal."
)


def install_jaeger(warns: bool = True) -> None:
    """Install Jaeger if there is none: into this Python's environment or, if that is read-only, for this user.

    Raises:
        CommandError: If it cannot be installed. The message says what to do instead.
    """
    in_environment, for_user = installation_paths()
    binary = in_environment if os.access(in_environment.parent, os.W_OK) else for_user
    if _has_jaeger() and not binary.with_name(STAGING_NAME).exists():
        return
    if platform.machine() != MACHINE:
        raise CommandError(f"the pinned Jaeger runs only on {MACHINE}. On {platform.machine()}, {REMEDY}")
    try:
        with _staging(binary.parent) as staging:
            if _has_jaeger():  # another installer held the lock, or was interrupted while it cleaned up
                return
            print_line(f"installing Jaeger {VERSION} from conda-forge: 50 MB, less than a minute")
            _download(staging).replace(binary)
    except StepFailed as error:
        raise CommandError(
            f"Jaeger could not be downloaded:\n{error}\n\nConnect to the network, or set https_proxy, or {REMEDY}"
        ) from None
    except OSError as error:
        raise CommandError(f"Jaeger could not be installed: {error}\nInstead, {REMEDY}") from None
    if warns:
        print_line(V1_WARNING)


def _has_jaeger() -> bool:
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        return False
    return True


@contextmanager
def _staging(directory: Path) -> Iterator[Path]:
    """Yield an empty directory in *directory*, once no other installer uses it."""
    staging = directory / STAGING_NAME
    directory.mkdir(parents=True, exist_ok=True)
    lock = os.open(directory, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        shutil.rmtree(staging, ignore_errors=True)  # an installation that was killed leaves it
        try:
            staging.mkdir()
            yield staging
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    finally:
        os.close(lock)


def _download(staging: Path) -> Path:
    """Download Jaeger into *staging*, and return its binary. Raises `StepFailed`."""
    client = staging / "client"
    variables = {**os.environ, "TMPDIR": str(staging)}
    run_step(
        [*_prepare_installer(staging, variables), "--only-binary=:all:", "--target", client, "-r", CLIENT_LOCK],
        lambda _: "downloading the conda client, py-rattler",
        variables,
    )
    run_step(
        [sys.executable, "-P", CONDA_INSTALL, f"{JAEGER_V1}=={VERSION}[sha256={SHA256}]", staging],
        lambda output: "downloading Jaeger" if output else "reading the index of conda-forge",
        {**variables, "PYTHONPATH": str(client)},
    )
    return staging / "prefix" / "bin" / JAEGER_V1


def _prepare_installer(staging: Path, variables: Mapping[str, str]) -> list[str]:
    """Return a command that installs Python packages. The environments of uv and pipx may have no pip."""
    python, *pip = PIP_INSTALL
    if importlib.util.find_spec("pip") is None:
        if uv := shutil.which("uv"):
            return [uv, "pip", "install", "--python", python, "--require-hashes"]
        run_step([python, "-m", "venv", staging / "pip"], lambda _: "unpacking a temporary pip", variables)
        python = str(staging / "pip" / "bin" / "python")
    return [python, *pip, "--no-compile", "--no-user"]
