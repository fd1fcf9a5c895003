"""Ray's environment variables, process names and sizes, usable without importing Ray."""

import importlib
import importlib.util
import os
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flashblocks.actors.component.start_directory import current_directory, with_absolute_paths

NAMESPACE = "flashblocks"
TOKEN_FILE = "ray-token"  # in the run directory of a single-machine cluster
DASHBOARD_MODULES = ("aiohttp_cors", "grpc", "opencensus", "opentelemetry.exporter.prometheus", "pydantic")
DASHBOARD_VARIABLES = ("RAY_task_events_report_interval_ms", "RAY_enable_metrics_collection", "RAY_event_stats")
HEAD_ABSENT_S_MAX = 7 * 24 * 3600
HEALTH_CHECK_FAILURES_MAX = 2**31 - 1
OBJECT_STORE_BYTES = 80 * 1024 * 1024  # Ray's minimum; no application data goes through the object store
TOKEN_PATH_DEFAULT = "~/.ray/auth_token"  # Ray's default
HOST_DIRECTORY = "~/.flashblocks"  # on each host of a multi-host cluster
GCS = "gcs_server"
RAY_PROCESSES = ("raylet", GCS)
"""The processes without which Ray does not work."""
GRPC_PROXY_VARIABLES = ("grpc_proxy", "https_proxy", "http_proxy")
SITE_DIRECTORY = Path(__file__).with_name("ray_site")

CLIENT_ENVIRONMENT = {"RAY_AUTH_MODE": "token", "RAY_USAGE_STATS_ENABLED": "0"}
"""Require token authentication and disable Ray's usage reporting."""
LOCAL_CLIENT_ENVIRONMENT = {
    **CLIENT_ENVIRONMENT,
    # Despite its name this applies on Linux too. Otherwise Ray replaces 127.0.0.1 with the address of the default
    # route, and listens on all interfaces.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    # Under `uv run`, Ray would package the current directory and start each worker through uv.
    "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
}
"""For every process that connects to a single-machine Ray instance."""
SERVER_ENVIRONMENT = {
    **CLIENT_ENVIRONMENT,
    # Actors survive this long without the Ray head, which is not on the data path. Ray's default is only 60 s.
    "RAY_gcs_rpc_server_reconnect_timeout_s": str(HEAD_ABSENT_S_MAX),
    # Ray runs workers at nice 15 by default; a sequencer that yields to every other process misses its slots.
    "RAY_worker_niceness": "0",
    # When other programs fill the machine, Ray would kill every worker, or have the kernel kill them first.
    "RAY_memory_monitor_refresh_ms": "0",
    "RAY_worker_oom_score_adjustment": "0",
    # The raylet exits if it needs the runtime-environment agent, and that takes longer than this to start.
    "RAY_agent_register_timeout_ms": "600000",
    "RAY_DEDUP_LOGS": "0",
}

# Hosts and pods may differ in their Python patch version (3.14.2, 3.14.8), which Ray rejects by default.
PYTHON_MATCH_ENVIRONMENT = {"RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL": "minor"}


def namespace_of(name: str) -> str:
    """Return the Ray namespace of the multi-host cluster *name*. Several clusters can share one Ray cluster."""
    return NAMESPACE if name == "default" else f"{NAMESPACE}/{name}"


def missing_dashboard_extra() -> str:
    """Return how to install the packages of Ray's dashboard, or "" if they are installed."""
    if all(importlib.util.find_spec(module) for module in DASHBOARD_MODULES):
        return ""
    from importlib.metadata import version

    command = shlex.join([sys.executable, "-m", "pip", "install", f"ray[default]=={version('ray')}"])
    return f"--dashboard needs Ray's optional packages; install them with: {command}"


def token_path(environment: Mapping[str, str] = os.environ) -> Path:
    """Return the path at which Ray looks for its authentication token."""
    return Path(environment.get("RAY_AUTH_TOKEN_PATH") or TOKEN_PATH_DEFAULT).expanduser()


def read_token(environment: Mapping[str, str] = os.environ) -> bytes:
    """Return the token that Ray uses in *environment*. Raise `OSError` if there is none."""
    return (os.fsencode(environment.get("RAY_AUTH_TOKEN", "")) or token_path(environment).read_bytes()).strip()


def proxy_exemptions(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the variables to add so that no process of Ray sends its metrics through an HTTP proxy.

    They go to an agent on loopback. Ray's other gRPC connections ignore the proxy variables.
    """
    if not any(map(environment.get, GRPC_PROXY_VARIABLES)):
        return {}
    from flashblocks.http_proxy import no_proxy_variables  # every command imports this module

    return no_proxy_variables(environment, ("no_grpc_proxy",))


def driver_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """Return *environment* with the defaults for connecting to Ray, including token authentication."""
    return {**CLIENT_ENVIRONMENT, **PYTHON_MATCH_ENVIRONMENT, **environment, **proxy_exemptions(environment)}


def server_environment(environment: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the variables to add to *environment* for starting Ray.

    The import path gains `SITE_DIRECTORY`. It loses the current directory, where a user's module could hide a library.
    """
    entries = filter(None, with_absolute_paths(environment).get("PYTHONPATH", "").split(os.pathsep))
    kept = [
        each
        for each in entries
        if os.path.realpath(each) != current_directory() and Path(each).name != SITE_DIRECTORY.name
    ]
    import_path = os.pathsep.join([str(SITE_DIRECTORY), *kept])
    return {**SERVER_ENVIRONMENT, **proxy_exemptions(environment), "PYTHONPATH": import_path}


def local_ray_environment(workers: int, token_path: Path, *, dashboard: bool = False) -> dict[str, str]:
    """Return the supervisor's environment variables for a single-machine Ray instance.

    They let Ray start all *workers* concurrently, and prestart the first ones during `ray.init`.
    """
    return {
        **server_environment(),
        **LOCAL_CLIENT_ENVIRONMENT,
        "RAY_AUTH_TOKEN_PATH": str(token_path),
        "RAY_worker_maximum_startup_concurrency": str(workers),
        "RAY_enable_worker_prestart": "1",
        # No other node could take over, so a raylet that stalls is never declared dead. Its exit is noticed anyway.
        "RAY_health_check_failure_threshold": str(HEALTH_CHECK_FAILURES_MAX),
        "RAY_gcs_server_port_wait_time_s": "90",  # tolerate a busy machine
        # The raylet connects to itself before it listens, then sleeps for 1 s. Retry sooner, for the same 10 s total.
        "RAY_raylet_client_connect_timeout_milliseconds": "20",
        "RAY_raylet_client_num_connect_attempts": "500",
        # The raylet would look after its empty object store ten times a second.
        "RAY_local_fs_monitor_interval_ms": "1000",
        "RAY_object_manager_timer_freq_ms": "1000",
        "RAY_raylet_check_gc_period_milliseconds": "1000",
        # Run fewer threads in each worker; only the dashboard uses task events, metrics and handler timings.
        "RAY_worker_num_grpc_internal_threads": "1",
        **({} if dashboard else dict.fromkeys(DASHBOARD_VARIABLES, "0")),
    }


def disable_serialization_addons() -> None:
    """Stop Ray from loading pydantic and arrow in every process. Call this after importing Ray.

    Ray loads them only to serialize their objects, which are never sent here. They cost 0.15 s of CPU time and 15 MB
    per process.
    """
    addons: Any = importlib.import_module("ray.util.serialization_addons")
    addons.apply = lambda context: None
