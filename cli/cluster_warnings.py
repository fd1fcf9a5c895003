"""Problems of a single-machine cluster that do not stop its chain, for ``up`` and ``status``."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.run_directory import RunDirectory


def describe_warnings(directory: RunDirectory, endpoints: Endpoints) -> list[str]:
    """Return a line for each of the supervisor's warnings, and for logs and traces that cannot be written."""
    return [f"WARNING: {text}" for text in _find_warnings(directory, endpoints)]


def _find_warnings(directory: RunDirectory, endpoints: Endpoints) -> Iterator[str]:
    with suppress(OSError):
        yield from directory.warnings.read_text().splitlines()
    if endpoints.hosts:
        return
    for kind, paths in (("logs", [Path(endpoints.log_dir)]), ("traces", Path(endpoints.data_dir).glob("*/*/traces"))):
        if problem := next(filter(None, map(_write_problem, paths)), ""):
            yield f"{kind} are being lost, because {problem}"


def _write_problem(directory: Path) -> str:
    path = directory
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            probe.write(b"\n")
        for path in directory.glob("*.jsonl"):
            with suppress(FileNotFoundError), open(os.open(path, os.O_WRONLY | os.O_NONBLOCK), "wb", 0) as file:
                file.write(b"")
    except OSError as error:
        return f"{path} cannot be written: {error.strerror}"
    return ""
