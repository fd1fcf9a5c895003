"""Runs the long steps of an installation, and shows their progress instead of their output.

`make setup` uses this module before anything is installed, so it imports only the standard library.
"""

import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

PROGRESS_INTERVAL_S = 5.0
INTERRUPTED_STATUS = 130
STARTED = time.monotonic()
EARLIER_RETRY = re.compile(r"^ *WARNING: Retrying \(Retry\(total=[1-9].*\n", re.MULTILINE)  # the last one says the same
PIP_INSTALL = (sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-input", "--require-hashes")


class StepFailed(Exception):
    """A command failed. The message is what it wrote to stderr."""


def run_step(
    command: Sequence[str | Path], describe: Callable[[str], str], variables: Mapping[str, str] | None = None
) -> None:
    """Run *command*, and regularly print what *describe* returns for its stdout so far. Raises `StepFailed`."""
    with tempfile.NamedTemporaryFile() as output:
        process = subprocess.Popen(command, env=variables, stdout=output, stderr=subprocess.PIPE)
        try:
            while True:
                with suppress(subprocess.TimeoutExpired):
                    _, errors = process.communicate(timeout=PROGRESS_INTERVAL_S)
                    break
                progress = describe(Path(output.name).read_text(errors="replace"))
                print(f"{time.monotonic() - STARTED:5.0f} s  {progress}", flush=True)
        finally:
            process.kill()
            process.wait()
    if process.returncode:
        reason = EARLIER_RETRY.sub("", errors.decode(errors="replace")).strip()
        raise StepFailed(reason or f"exit status {process.returncode}")


def run_installer(install: Callable[[], None]) -> None:
    """Call *install*. After Ctrl-C, SIGTERM or SIGHUP, let it clean up, and exit without a traceback."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) != signal.SIG_IGN:  # as under `nohup`
            signal.signal(number, signal.default_int_handler)
    try:
        install()
    except KeyboardInterrupt:
        print("the installation was interrupted; to finish it, repeat the command", file=sys.stderr)
        sys.exit(INTERRUPTED_STATUS)
