"""The Jaeger v2 process of ``flashblocks up --jaeger``: finding the binary, its ports and its configuration."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.placement import LOOPBACK, http_url

JAEGER = "jaeger"
DOWNLOAD_PAGE = "https://www.jaegertracing.io/download/"
UI_PORT = 16686
OTLP_PORT = 4318
PORT_STEP = 1000  # no component's port ends in the same three digits
PORT_TRIES_MAX = 16  # further ports would be in Linux's ephemeral range
# Jaeger's process stays under 500 MB: its code takes about 80 MB, and the rest is Go's heap.
STORE_BYTES = 250 * 2**20
SPAN_BYTES = 1500  # estimated from the Go types of a span with seven attributes and a link
HEAP_TARGET_MIB = 330  # Go would otherwise let the heap grow to twice the stored traces
HEAP_MIB_MAX = 380
HEAP_SPIKE_MIB = 30  # Jaeger refuses spans once its heap is this close to the maximum
TRACES_KEPT_MIN = 20  # the number that a search in Jaeger's UI asks for
VERSION_S_MAX = 30.0
CONFIG_FILE = "config.yaml"
REMEDY = (
    f"Download Jaeger v2 from {DOWNLOAD_PAGE} and put 'jaeger' on the PATH or pass --jaeger PATH. Or use Docker:\n"
    f"  docker run --rm -d -p {LOOPBACK}:{UI_PORT}:{UI_PORT} -p {LOOPBACK}:{OTLP_PORT}:{OTLP_PORT} "
    "jaegertracing/jaeger:latest\n"
    f"  flashblocks up --otlp {http_url(LOOPBACK, OTLP_PORT)}"
)


class JaegerError(ValueError):
    """Jaeger cannot be started. The message says what to do."""


class JaegerPorts(msgspec.Struct, frozen=True):
    """Jaeger's loopback ports: `ui` serves the web UI and the query API, and `otlp` receives spans over HTTP."""

    ui: int
    otlp: int


def find_jaeger(program: str) -> str:
    """Return the absolute path of *program*, a path or a name on the PATH. Raise `JaegerError` unless it is v2."""
    path = shutil.which(os.path.expanduser(program))
    if path is None:
        raise JaegerError(f"--jaeger: {program}: program not found or not executable.\n{REMEDY}")
    try:
        result = subprocess.run(
            [path, "--help"], stdin=subprocess.DEVNULL, capture_output=True, timeout=VERSION_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise JaegerError(f"--jaeger: cannot run {path}: {error}.\n{REMEDY}") from None
    # Version numbers do not tell the two apart: a build from source reports none.
    text = (result.stdout + result.stderr).decode(errors="replace")
    if "Jaeger backend v2" not in text:
        what = (
            "Jaeger v1, but v2 is needed"
            if re.search(r"jaeger-(all-in-one|collector|query|agent)", text)
            else "not Jaeger v2"
        )
        raise JaegerError(f"--jaeger: {path} is {what}.\n{REMEDY}")
    return os.path.abspath(path)


def choose_jaeger_ports(reserved: Collection[int], is_free: Callable[[int], bool]) -> JaegerPorts:
    """Return Jaeger's standard ports, or the next free pair. Raise `JaegerError` if there is none.

    They are independent of the cluster's offset, so that another Jaeger does not move the RPC off its standard port.
    """
    for shift in range(0, PORT_TRIES_MAX * PORT_STEP, PORT_STEP):
        pair = (UI_PORT + shift, OTLP_PORT + shift)
        if all(port not in reserved and is_free(port) for port in pair):
            return JaegerPorts(*pair)
    raise JaegerError(f"--jaeger: ports {UI_PORT} and {OTLP_PORT} and their alternatives are in use; stop a cluster")


def spans_per_block(flashblocks: int, groups: int, edge_components: int) -> int:
    """Estimate the spans in a block's trace. *edge_components* counts proxies and rpc-nodes.

    Load does not change it, because each transaction has a small trace of its own.
    """
    return (flashblocks + 2) * (6 + 2 * groups + edge_components)


def jaeger_config(ports: JaegerPorts, block_spans: int) -> str:
    """Return a configuration (JSON, and so YAML) with bounded in-memory storage that listens on loopback only.

    Jaeger's built-in one opens a dozen more fixed ports, so two could not run side by side. Its storage counts traces,
    not bytes, so it is sized as if every trace were a block of *block_spans* spans. The memory limiter covers larger
    traces, such as those of a cluster that has been scaled up.
    """
    traces_kept = max(TRACES_KEPT_MIN, STORE_BYTES // (block_spans * SPAN_BYTES))
    config = {
        "service": {
            "extensions": ["jaeger_storage", "jaeger_query"],
            "pipelines": {
                "traces": {
                    "receivers": ["otlp"],
                    "processors": ["memory_limiter", "batch"],
                    "exporters": ["jaeger_storage_exporter"],
                }
            },
            "telemetry": {"metrics": {"level": "none"}},
        },
        "extensions": {
            "jaeger_storage": {"backends": {"memory": {"memory": {"max_traces": traces_kept}}}},
            "jaeger_query": {
                "storage": {"traces": "memory"},
                "http": {"endpoint": f"{LOOPBACK}:{ports.ui}"},
                "grpc": {"endpoint": f"{LOOPBACK}:0"},  # unused, but it cannot be disabled
            },
        },
        "receivers": {"otlp": {"protocols": {"http": {"endpoint": f"{LOOPBACK}:{ports.otlp}"}}}},
        "processors": {
            "memory_limiter": {"check_interval": "1s", "limit_mib": HEAP_MIB_MAX, "spike_limit_mib": HEAP_SPIKE_MIB},
            "batch": {},
        },
        "exporters": {"jaeger_storage_exporter": {"trace_storage": "memory"}},
    }
    return json.dumps(config, indent=2)


def jaeger_program(path: str, ports: JaegerPorts, data_dir: Path, log_path: Path, block_spans: int) -> dict[str, Any]:
    """Return the `ProgramSpec` with which the external-binary actor runs Jaeger in *data_dir*."""
    return {
        "seat": JAEGER,
        "prepare": [],
        "command": [path, f"--config=file:{data_dir / CONFIG_FILE}"],
        "files": {CONFIG_FILE: jaeger_config(ports, block_spans)},
        "environment": {
            "OTEL_TRACES_SAMPLER": "always_off",  # or Jaeger would trace its own queries, and export them to port 4317
            "GOMEMLIMIT": f"{HEAP_TARGET_MIB}MiB",
        },
        "url": http_url(LOOPBACK, ports.otlp),  # receivers start last
        "log_path": str(log_path),
    }
