"""The startup check of the libraries whose private names this project uses.

pyproject.toml pins each to the range that was tested, but an environment can be changed after the installation. The
check reads the libraries' source instead of importing it, which takes milliseconds instead of a second.
"""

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
        "3.14.3",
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
    Library(  # without the names that actors/local/fast_start/ patches, Ray is only slower
        "ray",
        "2.57",
        "2.62",
        {
            # actors/local/ray_cluster.py
            "ray/_private/ray_constants.py": "ENABLE_RAY_CLUSTER RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER env_bool "
            "RAY_ENABLE_UV_RUN_RUNTIME_ENV RAY_DISABLE_FAILURE_SIGNAL_HANDLER",
            "ray/_private/worker.py": "_node_ip_address _temp_dir global_worker threads_stopped",
            "ray/job_config.py": "_client_job",
            # actors/cluster/ray_site/sitecustomize.py, which recognizes three of these programs by their paths
            "ray/autoscaler/_private/autoscaler.py": "StandardAutoscaler schedule_node_termination",
            "ray/autoscaler/_private/aws/node_provider.py": "self.ec2 cache_stopped_nodes TAG_RAY_LAUNCH_CONFIG",
            "ray/autoscaler/_private/node_launcher.py": "create_node_with_resources_and_labels",
            "ray/autoscaler/_private/monitor.py": "StandardAutoscaler",
            "ray/autoscaler/v2/utils.py": "enable_autoscaler_v2",  # turns off the autoscaler that is not patched
            "ray/dashboard/agent.py": "DASHBOARD_AGENT_LISTEN_PORT_NAME --listen-port --minimal --node-id "
            "--session-dir",
            "ray/dashboard/dashboard.py": "__main__",
            "ray/_common/usage/usage_lib.py": "requests.get requests.request",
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
    Library("opentelemetry-sdk", "1.40", "1.47"),  # tracing/span_record.py constructs the SDK's ReadableSpan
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
    paths = {file: Path(str(installed.locate_file(file))) for file in library.private_names}
    if is_tested and not any(map(Path.exists, paths.values())):
        return None  # an editable or bytecode-only installation has no source here
    missing = []
    for file, names in library.private_names.items():
        try:
            source = paths[file].read_text("utf-8")
        except OSError:
            missing.append(file)
            continue
        missing += [name for name in names.split() if not re.search(rf"{name}\b(?<!\w{name})", source)]
    return f"{library.name} {installed.version} lacks {', '.join(missing)}" if missing else None


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
