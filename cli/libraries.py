"""The startup check of the libraries whose private names this project uses.

pyproject.toml pins each to the range that was tested, but an environment can be changed after the installation. The
check reads the libraries' source instead of importing it, which takes milliseconds instead of a second.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

from flashblocks.cli.output import CommandError


class Library(NamedTuple):
    """A distribution, its tested versions (`below` is exclusive), and the private names in use by source file."""

    name: str
    lowest: str
    below: str
    private_names: Mapping[str, str] = {}
    """If empty, the project relies on behaviour that no name reveals, and the version is checked instead."""

    @property
    def requirement(self) -> str:
        """The requirement, as in pyproject.toml."""
        return f"{self.name}>={self.lowest},<{self.below}"


LIBRARIES = (
    Library(  # actors/links/http/aiohttp_internals.py
        "aiohttp",
        "3.14",
        "3.15",
        {
            "aiohttp/base_protocol.py": "_reading_paused",
            "aiohttp/web_protocol.py": "_task_handler _messages _message_tail _payload_parser _waiter _current_request",
            "aiohttp/web_ws.py": "_post_start _reader",
        },
    ),
    Library(  # actors/links/websocket/connections.py
        "websockets",
        "15",
        "17.5",
        {
            "websockets/asyncio/connection.py": "recv_messages process_event send_data",
            "websockets/asyncio/messages.py": "frames queue",
            "websockets/protocol.py": "parser parser_exc handshake_exc reader",
            "websockets/streams.py": "buffer",
        },
    ),
    Library(  # actors/local/ray_cluster.py; without the names of the fast start, unmodified Ray is started instead
        "ray",
        "2.57",
        "2.62",
        {
            "ray/_private/ray_constants.py": "ENABLE_RAY_CLUSTER RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER",
            "ray/_private/worker.py": "_node_ip_address _temp_dir global_worker threads_stopped",
            "ray/job_config.py": "_client_job",
        },
    ),
    Library(  # raft/syncobj.py, which checks the attributes of its instance itself
        "pysyncobj",
        "0.3.17",
        "0.3.18",
        {
            "pysyncobj/pipe_notifier.py": "__pipeR __pipeW",
            "pysyncobj/syncobj.py": "__doApplyCommand __loadDumpFile _checkCommandsToApply _applyCommand _poller "
            "createJournal",
        },
    ),
    Library("opentelemetry-sdk", "1.40", "1.47"),  # tracing/tracer.py passes its own records to the span processor
)


def check_libraries() -> None:
    """Raise `CommandError`, with the command that repairs the environment, if a library is incompatible."""
    problems = {library.requirement: problem for library in LIBRARIES if (problem := _find_problem(library))}
    if problems:
        requirements = " ".join(f"'{requirement}'" for requirement in problems)
        raise CommandError(f"{'; '.join(problems.values())}. Install a tested version: pip install {requirements}")


def _find_problem(library: Library) -> str | None:
    try:
        installed = metadata.distribution(library.name)
    except metadata.PackageNotFoundError:
        return f"{library.name} is not installed"
    is_tested = _numbers(library.lowest) <= _numbers(installed.version) < _numbers(library.below)
    if not library.private_names and not is_tested:
        return f"{library.name} {installed.version} is not supported"
    missing = []
    for file, names in library.private_names.items():
        try:
            source = Path(str(installed.locate_file(file))).read_text("utf-8")
        except OSError:
            if not is_tested:  # an editable or bytecode-only installation has no source here
                missing.append(file)
            continue
        missing += [name for name in names.split() if not re.search(rf"{name}\b(?<!\w{name})", source)]
    return f"{library.name} {installed.version} lacks {', '.join(missing)}" if missing else None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
