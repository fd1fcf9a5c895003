"""Finds the programs of this Python environment, and names them in commands that a user will paste."""

import shlex
import shutil
import sysconfig
from contextlib import suppress
from importlib import metadata
from pathlib import Path


def find_program(name: str) -> Path:
    """Return the script that the package *name* has installed under that name.

    It is not beside the interpreter after `pip install --user`, or in an environment that inherits its packages.
    """
    beside = Path(sysconfig.get_path("scripts"), name)
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files(name) or ():
            if file.parts[-2:] == ("bin", name) and (path := Path(str(file.locate())).resolve()).is_file():
                return beside if beside.exists() and beside.samefile(path) else path
    return beside


def own_program(name: str) -> str:
    """Return *name*, or its path if the PATH lacks it, as in an environment that is not activated or that pipx made."""
    path = find_program(name)
    found = shutil.which(name)
    return shlex.quote(str(path)) if path.exists() and not (found and path.samefile(found)) else name
