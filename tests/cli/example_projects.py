"""Runs pytest on an example project, as a user of the plugin does."""

import os
import subprocess
import sys
from pathlib import Path


def run_example(example: Path, directory: Path, **environment: str) -> str:
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-c", "/dev/null", str(example)]
    done = subprocess.run(
        command, cwd=directory, env=os.environ | environment, capture_output=True, text=True, timeout=380, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
