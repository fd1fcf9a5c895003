"""What we want of any Ray, without importing it: what it reads from the environment, its processes, its sizes."""

from __future__ import annotations

import importlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

HEAD_ABSENT_S_MAX = 7 * 24 * 3600
OBJECT_STORE_BYTES = 80 * 1024 * 1024  # Ray's own minimum: no data of ours goes through it
TOKEN_PATH_DEFAULT = "~/.ray/auth_token"  # Ray's own
GCS = "gcs_server"
RAY_PROCESSES = ("raylet", GCS)
"""The programs without which Ray does not work."""

CLIENT_ENVIRONMENT = {"RAY_AUTH_MODE": "token", "RAY_USAGE_STATS_ENABLED": "0"}
"""Only holders of the token may speak to Ray, and it tells nobody about us."""
SERVER_ENVIRONMENT = {
    **CLIENT_ENVIRONMENT,
    # For so long actors go on without Ray's head, which is not on the data path; Ray's own 60 s would end them all.
    "RAY_gcs_rpc_server_reconnect_timeout_s": str(HEAD_ABSENT_S_MAX),
    # Ray runs workers at nice 15; a sequencer that yields to every other process misses its slots.
    "RAY_worker_niceness": "0",
    "RAY_DEDUP_LOGS": "0",
}

# Hosts and pods differ in the last number of their Python (3.11.2, 3.11.9); Ray would refuse them for that.
PYTHON_MATCH_ENVIRONMENT = {"RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL": "minor"}


def driver_environment(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment of a program that joins a running Ray: what is set, and token authentication unless refused."""
    return {**CLIENT_ENVIRONMENT, **PYTHON_MATCH_ENVIRONMENT, **environment}


def local_ray_environment(workers: int, token_path: Path) -> dict[str, str]:
    """The environment for a Ray on this machine alone, for the supervisor's process.

    Workers are started as soon as they are asked for, all at once; the first ones before (`ray.init`).
    """
    return {
        **SERVER_ENVIRONMENT,
        "RAY_AUTH_TOKEN_PATH": str(token_path),
        "RAY_worker_maximum_startup_concurrency": str(workers),
        "RAY_enable_worker_prestart": "1",
        "RAY_gcs_server_port_wait_time_s": "90",  # a busy machine is no reason to give up
        # Ray's raylet dials itself before it listens, and would then sleep for a second; ten seconds in all, as usual.
        "RAY_raylet_client_connect_timeout_milliseconds": "20",
        "RAY_raylet_client_num_connect_attempts": "500",
        # Fewer threads in each worker; nobody asks Ray what its tasks do.
        "RAY_worker_num_grpc_internal_threads": "1",
        "RAY_task_events_report_interval_ms": "0",
        # Behind `uv run` Ray would pack the current directory and start each worker by uv again.
        "RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0",
    }


def disable_serialization_addons() -> None:
    """Where Ray is imported already: keep it from loading pydantic and arrow in every process.

    It would only be to send their objects, of which we have none: 0.15 s of processor time and 15 MB each.
    """
    addons: Any = importlib.import_module("ray.util.serialization_addons")
    addons.apply = lambda context: None
