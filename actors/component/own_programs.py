"""Names the programs of this Python environment in commands that a user will paste."""

from __future__ import annotations

import shlex
import shutil
import sysconfig
from pathlib import Path


def own_program(name: str) -> str:
    """Return *name*, or its path if the PATH lacks it, as in an environment that is not activated or that pipx made."""
    path = Path(sysconfig.get_path("scripts"), name)
    found = shutil.which(name)
    return shlex.quote(str(path)) if path.exists() and not (found and path.samefile(found)) else name
