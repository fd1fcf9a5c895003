"""The Jaeger process of ``flashblocks up --jaeger``: finding the binary, its ports and its configuration."""

import json
import math
import os
import shutil
import subprocess
import sysconfig
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

import msgspec

from flashblocks.actors.cluster.container import is_in_container
from flashblocks.actors.cluster.placement import LOOPBACK, http_url
from flashblocks.actors.component.own_programs import own_program
from flashblocks.actors.external.jaeger_capacity import TRACES_KEPT, TRANSACTION_SPANS
from flashblocks.tracing.collector_variables import TRACES_PATH, collector_variables, jaeger_v1_variables

JAEGER = "jaeger"
JAEGER_V1 = "jaeger-all-in-one"
INSTALLED_JAEGER = Path(sysconfig.get_path("scripts"), JAEGER_V1)
"""Where `flashblocks jaeger install` puts it: in this Python environment, which may not be activated."""
USER_JAEGER = f"~/.local/share/flashblocks/{JAEGER_V1}"
"""Where it goes if this user cannot write to the environment."""
DOWNLOAD_PAGE = "https://www.jaegertracing.io/download/"
V1_WARNING = f"Jaeger 1.x gets no security fixes. Beyond a demonstration, put v2 on the PATH: {DOWNLOAD_PAGE}"
UI_PORT = 16686
STANDARD_JAEGER = http_url(LOOPBACK, UI_PORT)
OTLP_PORT = 4318
PORT_STEP = 1000  # no component's port ends in the same three digits
PORT_TRIES_MAX = 16  # further ports would be in Linux's ephemeral range
# Jaeger's process stays under 500 MB: its code takes about 80 MB, and the rest is Go's heap.
HEAP_TARGET_MIB = 330  # Go would otherwise let the heap grow to twice the stored traces
HEAP_MIB_MAX = 380
HEAP_SPIKE_MIB = 30  # Jaeger refuses spans once its heap is this close to the maximum
VERSION_S_MAX = 30.0
CONFIG_FILE = "config.yaml"
UI_CONFIG_FILE = "ui.json"
WIDEN_NAMES = """
new MutationObserver((_, observer) => {
  const divider = document.querySelector(".TimelineHeaderRow [class$='Resizer--dragger']");
  if (!divider) return;
  observer.disconnect();
  if (localStorage.getItem("spanNameColumnWidth")) return;
  const clientX = Math.max(innerWidth / 4, Math.min(innerWidth / 2, 580));
  for (const type of ["mousedown", "mouseup"]) divider.dispatchEvent(new MouseEvent(type, {bubbles: true, clientX}));
}).observe(document.body, {childList: true, subtree: true});
"""
"""Drags the column of span names to 580 px, unless Jaeger remembers a width. No setting of its UI does that.

By default the column cuts off nested hops, and the service graph needs their nesting.
"""
UI_CONFIG = json.dumps({"scripts": [{"type": "inline", "text": WIDEN_NAMES}]})
FAILOVERS_KEPT = 200
V1_GC_PERCENT = 25  # in place of HEAP_TARGET_MIB, which needs Go 1.19
V1_QUEUE_SPANS_MAX = 16_384
V1_UNUSED_SERVERS = (
    *("ADMIN_HTTP", "COLLECTOR_GRPC_SERVER", "HTTP_SERVER", "QUERY_GRPC_SERVER"),
    *("PROCESSOR_JAEGER_BINARY_SERVER", "PROCESSOR_JAEGER_COMPACT_SERVER", "PROCESSOR_ZIPKIN_COMPACT_SERVER"),
)
"""The servers that Jaeger 1.x cannot disable. By default they listen on fixed ports of every interface."""
OTHER_REMEDIES = (
    f"Or download it from {DOWNLOAD_PAGE},\nand put it on the PATH or pass --jaeger PATH.\n"
    "Or use Docker:\n"
    f"  docker run --rm -d -p {LOOPBACK}:{UI_PORT}:{UI_PORT} -p {LOOPBACK}:{OTLP_PORT}:{OTLP_PORT} "
    "jaegertracing/jaeger:latest"
)
CONTAINER_REMEDY = (
    "Jaeger needs a container of its own. In a clone of the repository, start both with:\n"
    "  docker compose up\n"
    f"Or pass --otlp http://HOST:{OTLP_PORT} instead of --jaeger, with a collector that this container reaches."
)


class JaegerError(ValueError):
    """Jaeger cannot be started. The message says what to do."""


class JaegerPorts(msgspec.Struct, frozen=True):
    """Jaeger's ports on loopback: `ui` serves the web UI and the query API, and `otlp` receives spans over HTTP."""

    ui: int
    otlp: int


def head_jaeger_ports(port_offset: int) -> JaegerPorts:
    """Return the ports of a multi-host cluster's Jaeger. They are fixed, because a firewall and a tunnel name them."""
    return JaegerPorts(UI_PORT + port_offset, OTLP_PORT + port_offset)


def span_variables(variables: Mapping[str, str], version: int, collector_url: str) -> dict[str, str]:
    """Return the variables to add to *variables* so that spans go to the cluster's own Jaeger."""
    if version == 1:
        return jaeger_v1_variables(collector_url)
    return collector_variables(variables, collector_url + TRACES_PATH)


def find_jaeger(program: str) -> tuple[str, int]:
    """Return the absolute path and the major version of *program*, a path or a name on the PATH.

    The name `jaeger` also stands for Jaeger 1.x on the PATH, and then for those of `installation_paths`.

    Raises:
        JaegerError: If it is neither Jaeger v2 nor the all-in-one binary of Jaeger 1.x.
    """
    defaults = (JAEGER, JAEGER_V1, *map(str, installation_paths()))
    candidates = defaults if program == JAEGER else (os.path.expanduser(program),)
    failure = JaegerError(f"--jaeger: {program}: program not found or not executable.\n{_remedy()}")
    for path in filter(None, map(shutil.which, candidates)):
        try:
            return os.path.abspath(path), _major_version(path)
        except JaegerError as error:
            failure = error
    raise failure


def installation_paths() -> tuple[Path, Path]:
    """Return the paths of an installed Jaeger: that of this Python environment, and that of this user."""
    return INSTALLED_JAEGER, Path(os.path.expanduser(USER_JAEGER))


def _remedy() -> str:
    if is_in_container():
        return CONTAINER_REMEDY
    command = own_program("flashblocks")
    return (
        f"Install Jaeger with:\n  {command} jaeger install\n{OTHER_REMEDIES}\n"
        f"  {command} up --otlp {http_url(LOOPBACK, OTLP_PORT)}"
    )


def _major_version(path: str) -> int:
    try:
        result = subprocess.run(
            [path, "--help"], stdin=subprocess.DEVNULL, capture_output=True, timeout=VERSION_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise JaegerError(f"--jaeger: cannot run {path}: {error}.\n{_remedy()}") from None
    # Version numbers do not tell the two apart: a build from source reports none.
    text = (result.stdout + result.stderr).decode(errors="replace")
    if "Jaeger backend v2" in text:
        return 2
    if JAEGER_V1 in text:
        return 1
    raise JaegerError(f"--jaeger: {path} is neither Jaeger v2 nor {JAEGER_V1}.\n{_remedy()}")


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


def jaeger_config(ports: JaegerPorts, ui_config: str = "") -> str:
    """Return a configuration (JSON, and so YAML) with bounded in-memory storage. It listens only on loopback.

    Jaeger's built-in one opens a dozen more fixed ports, so two could not run side by side. The memory limiter covers
    traces that are larger than estimated, such as those of a cluster that has been scaled up.
    """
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
            "jaeger_storage": {"backends": {"memory": {"memory": {"max_traces": TRACES_KEPT}}}},
            "jaeger_query": {
                "storage": {"traces": "memory"},
                "ui": {"config_file": ui_config},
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


def _v1_variables(ports: JaegerPorts, ui_config: str) -> dict[str, str]:
    """Return the same configuration for Jaeger 1.x. Its releases reject unknown flags, but ignore unknown variables."""
    return {
        **{f"{server}_HOST_PORT": f"{LOOPBACK}:0" for server in V1_UNUSED_SERVERS},
        "QUERY_HTTP_SERVER_HOST_PORT": f"{LOOPBACK}:{ports.ui}",
        "QUERY_UI_CONFIG": ui_config,
        "COLLECTOR_HTTP_SERVER_HOST_PORT": f"{LOOPBACK}:{ports.otlp}",
        "COLLECTOR_OTLP_ENABLED": "false",
        "COLLECTOR_ZIPKIN_HOST_PORT": "",
        "COLLECTOR_QUEUE_SIZE": str(V1_QUEUE_SPANS_MAX),
        "SPAN_STORAGE_TYPE": "memory",
        "MEMORY_MAX_TRACES": str(TRACES_KEPT),
        "GOGC": str(V1_GC_PERCENT),
        "JAEGER_DISABLED": "true",  # or Jaeger would trace its own queries, and export them to port 6831
        "LOG_LEVEL": "error",  # its unused agent warns whenever it fails to reach the collector's gRPC port
    }


def jaeger_program(
    path: str, version: int, ports: JaegerPorts, cluster_dir: Path, log_path: Path, block_spans: int
) -> dict[str, Any]:
    """Return the `ProgramSpec` with which the external-binary actor runs Jaeger for the cluster in *cluster_dir*."""
    is_v1 = version == 1
    directory = cluster_dir / JAEGER / JAEGER
    ui_config = str(directory / UI_CONFIG_FILE)
    collector_url = http_url(LOOPBACK, ports.otlp)
    query_url = http_url(LOOPBACK, ports.ui)
    return {
        "seat": JAEGER,
        "prepare": [],
        "command": [path] if is_v1 else [path, f"--config=file:{directory / CONFIG_FILE}"],
        "files": {UI_CONFIG_FILE: UI_CONFIG} | ({} if is_v1 else {CONFIG_FILE: jaeger_config(ports, ui_config)}),
        "environment": {
            "OTEL_TRACES_SAMPLER": "always_off",  # or Jaeger would trace its own queries, and export them to port 4317
            "GOMEMLIMIT": f"{HEAP_TARGET_MIB}MiB",
            **(_v1_variables(ports, ui_config) if is_v1 else {}),
        },
        "url": query_url if is_v1 else collector_url,  # the server that starts last
        "log_path": str(log_path),
        "failover_keeper": {
            "cluster_dir": str(cluster_dir),
            "query_url": query_url,
            "collector_url": collector_url,
            "version": version,
            "failovers_max": FAILOVERS_KEPT,
            "padding_per_block": math.ceil(block_spans / TRANSACTION_SPANS) - 1,
        },
    }
