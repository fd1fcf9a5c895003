"""Keeps long-lived processes independent of the directory of the command that started them.

That directory may be deleted or renamed, so they run in `ROOT`, with absolute paths in their environment. They know it
only from `START_VARIABLE`, against which they resolve the relative paths in a user's settings and command lines.
"""

import os
import re
import sys
from collections.abc import Mapping
from pathlib import Path

ROOT = "/"
START_VARIABLE = "FLASHBLOCKS_START_DIRECTORY"
SEARCH_PATH_VARIABLES = ("PATH", "PYTHONPATH", "LD_LIBRARY_PATH", "SSL_CERT_DIR")
PATH_VARIABLE_PATTERN = re.compile(
    r"HOME|TMPDIR|TEMP|TMP|XDG_CACHE_HOME|PYTHON(HOME|USERBASE|PYCACHEPREFIX)|FLASHBLOCKS_(RUN_ROOT|FAULT_POINTS)"
    r"|SSL_CERT_FILE|(REQUESTS|CURL|AWS)_CA_BUNDLE|AWS_\w+_FILE|OTEL_EXPORTER_OTLP_\w*(CERTIFICATE|CLIENT_KEY)"
    r"|RAY_(TMPDIR|AUTH_TOKEN_PATH|TLS_\w+)"
)
"""The variables with one path that we or our libraries read."""
EXPANDED_PREFIXES = ("~", "$")  # the reader of the variable expands these, as in $ORIGIN/lib


def current_directory() -> str:
    """Return the current directory, or "" if it was deleted."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return ""


def start_directory() -> str:
    """Return the directory of the command that started this cluster or Ray node, or "" if no command did."""
    return os.environ.get(START_VARIABLE, "")


def absolute_path(path: str | Path, directory: str = "") -> Path:
    """Return *path*, relative to *directory* or else the current one, without ``..``, which needs that to exist.

    Links after the last ``..`` are kept, because a virtual environment's interpreter is one.
    """
    parts = Path(directory, path).absolute().parts
    count = max((index + 1 for index, part in enumerate(parts) if part == ".."), default=1)
    return Path(os.path.realpath(Path(*parts[:count])), *parts[count:])


def own_python() -> str:
    """Return the path of this interpreter. `sys.executable` leads through the current directory after ``../python``."""
    return str(absolute_path(sys.executable))


def with_absolute_paths(environment: Mapping[str, str]) -> dict[str, str]:
    """Return *environment* for a process in another directory. In a deleted one, relative paths are dropped."""
    directory = current_directory()
    found = dict(environment)
    for name, value in environment.items():
        is_list = name in SEARCH_PATH_VARIABLES
        if value and (is_list or PATH_VARIABLE_PATTERN.fullmatch(name)):
            paths = value.split(os.pathsep) if is_list else [value]
            found[name] = os.pathsep.join(
                path if path.startswith(EXPANDED_PREFIXES) else str(absolute_path(path, directory))
                for path in paths
                if directory or path.startswith((ROOT, *EXPANDED_PREFIXES))
            )
    return found


def detached_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return *environment* for the first process of a cluster or a Ray node, which runs in `ROOT`."""
    return {**with_absolute_paths(environment), START_VARIABLE: current_directory() or ROOT}
