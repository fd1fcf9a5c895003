"""Builds the ``ray start`` command and environment for a host: fixed ports, token auth, health checks.

`actors/hosts/ray_watchdog.py` runs the command and keeps Ray running.
"""

import json
import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple
from urllib.parse import urlsplit

import msgspec

from flashblocks.actors.cluster.placement import EDGE, LOOPBACK, SEQUENCER
from flashblocks.actors.cluster.ray_environment import OBJECT_STORE_BYTES, PYTHON_MATCH_ENVIRONMENT, server_environment

ADDRESS_PATTERN = re.compile(r"[\w.:%\[\]-]{1,260}", re.ASCII)
PORT_MAX = 65535
GCS_PORT = 6379
NODE_MANAGER_PORT = 6380
OBJECT_MANAGER_PORT = 6381
RUNTIME_ENV_AGENT_PORT = 6382
AGENT_GRPC_PORT = 6383
AGENT_HTTP_PORT = 6384
METRICS_PORT = 6385
CLIENT_PORT = 6386
DASHBOARD_PORT = 8265  # Ray's default, which `ray dashboard` forwards
AUTOSCALER_METRICS_PORT = 44217  # fixed by Ray
WORKER_PORT_FIRST = 20_000
WORKER_PORT_LAST = 20_999
REDIS_PASSWORD_FLAG = "--redis-password="  # Ray and its GCS accept the password only on the command line
CPUS = 1  # the number of prestarted workers; the actors request no CPUs

# A killed raylet is detected after FAILURES · PERIOD = 20 s. A silent host takes up to FAILURES · (PERIOD + TIMEOUT) =
# 60 s, and less if checks fail without waiting for the timeout. Faster detection would not speed up recovery, because a
# group waits for its own host. It would do harm: after any longer partition, Ray kills all actors on the hosts that
# lost the head (on every host, if the head itself was isolated).
HEALTH_CHECK_INITIAL_DELAY_MS = 5_000
HEALTH_CHECK_PERIOD_MS = 2_000
HEALTH_CHECK_TIMEOUT_MS = 4_000
HEALTH_CHECK_FAILURES = 10

LOG_BYTES_MAX = 50 * 1024 * 1024
LOG_BACKUPS = 2


class RayOptionsError(ValueError):
    """The Ray options conflict. The message names them."""


class RayOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The per-host options for starting Ray."""

    address: str  # this host's address
    head: bool = False
    head_address: str = ""  # host or host:port; empty on the head
    resources: dict[str, float] = {}
    autoscaling_config: str = ""
    gcs_storage: str = ""  # "rocksdb:PATH" or "redis://HOST:PORT", head only; empty for in-memory storage
    redis_password: str = ""
    temporary: str = ""  # Ray's temporary directory; empty for Ray's default
    port_offset: int = 0
    dashboard: bool = False  # head only

    def check(self) -> None:
        """Raise `RayOptionsError` if the options conflict."""
        if self.head == bool(self.head_address):
            raise RayOptionsError("specify either --head or --head-address HOST")
        for flag, value in (("--node-address", self.address), ("--head-address", self.head_address)):
            if value and not ADDRESS_PATTERN.fullmatch(value):
                raise RayOptionsError(f"{flag} {value}: expected an IP address or a host name")
        if not 1 - GCS_PORT <= self.port_offset <= PORT_MAX - WORKER_PORT_LAST:
            raise RayOptionsError(f"--port-offset {self.port_offset}: every port must be between 1 and {PORT_MAX}")
        if self.dashboard and not self.head:
            raise RayOptionsError("--dashboard requires --head")
        if self.gcs_storage and not self.head:
            raise RayOptionsError("--gcs-storage requires --head")
        if self.gcs_storage and not self.gcs_storage.startswith(("rocksdb:/", "redis://", "rediss://")):
            raise RayOptionsError(f"--gcs-storage {self.gcs_storage}: use rocksdb:/ABSOLUTE/PATH or redis://HOST:PORT")


class RayPort(NamedTuple):
    """A port or port range on which Ray listens."""

    port: str
    flag: str
    where: str
    what: str


def ray_ports(offset: int = 0) -> list[RayPort]:
    """Return every port on which Ray listens, for configuring a firewall."""

    def one(port: int, flag: str, where: str, what: str) -> RayPort:
        return RayPort(str(port + offset), flag, where, what)

    autoscaler = RayPort(str(AUTOSCALER_METRICS_PORT), "", "head", "autoscaler metrics; unused")
    workers = f"{WORKER_PORT_FIRST + offset}-{WORKER_PORT_LAST + offset}"
    return [
        one(GCS_PORT, "port", "head", "GCS (cluster metadata), used by all hosts"),
        one(CLIENT_PORT, "ray-client-server-port", "head", "Ray Client; unused"),
        autoscaler,
        one(NODE_MANAGER_PORT, "node-manager-port", "every host", "raylet, used by all hosts"),
        one(OBJECT_MANAGER_PORT, "object-manager-port", "every host", "object transfer, used by all hosts"),
        one(RUNTIME_ENV_AGENT_PORT, "runtime-env-agent-port", "every host", "runtime environment agent, used locally"),
        one(
            AGENT_GRPC_PORT,
            "dashboard-agent-grpc-port",
            "every host",
            "dashboard agent (gRPC), used locally and by the head",
        ),
        one(AGENT_HTTP_PORT, "dashboard-agent-listen-port", "every host", "dashboard agent (HTTP), used locally"),
        one(METRICS_PORT, "metrics-export-port", "every host", "Ray's metrics, used by Prometheus"),
        RayPort(workers, "min-worker-port/max-worker-port", "every host", "actor processes, used by all hosts"),
    ]


def ray_start_command(options: RayOptions, ray: str) -> list[str]:
    """Return the ``ray start`` command line for a host. *ray* is the path of the executable."""
    options.check()
    offset = options.port_offset
    dashboard = [
        "--include-dashboard=true",
        f"--dashboard-host={LOOPBACK}",
        f"--dashboard-port={DASHBOARD_PORT + offset}",
    ]
    head = [
        "--head",
        f"--port={GCS_PORT + offset}",
        *(dashboard if options.dashboard else ["--include-dashboard=false"]),
        f"--ray-client-server-port={CLIENT_PORT + offset}",  # Ray always opens this port
        *([f"--autoscaling-config={options.autoscaling_config}"] if options.autoscaling_config else []),
        *([REDIS_PASSWORD_FLAG + options.redis_password] if options.redis_password else []),
        *([f"--temp-dir={options.temporary}"] if options.temporary else []),
    ]
    joining = [f"--address={gcs_address(options.head_address, offset)}"]
    return [
        *(ray, "start", *(head if options.head else joining)),
        f"--node-ip-address={options.address}",
        f"--node-manager-port={NODE_MANAGER_PORT + offset}",
        f"--object-manager-port={OBJECT_MANAGER_PORT + offset}",
        f"--runtime-env-agent-port={RUNTIME_ENV_AGENT_PORT + offset}",
        f"--dashboard-agent-grpc-port={AGENT_GRPC_PORT + offset}",
        f"--dashboard-agent-listen-port={AGENT_HTTP_PORT + offset}",
        f"--metrics-export-port={METRICS_PORT + offset}",
        f"--min-worker-port={WORKER_PORT_FIRST + offset}",
        f"--max-worker-port={WORKER_PORT_LAST + offset}",
        f"--num-cpus={0 if options.head else CPUS}",
        "--num-gpus=0",
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        f"--resources={json.dumps(options.resources, sort_keys=True)}",
        "--disable-usage-stats",
    ]


def redact_command(arguments: Sequence[str]) -> str:
    """Return the command as a shell string, with the Redis password masked."""
    return shlex.join(
        REDIS_PASSWORD_FLAG + "***" if word.startswith(REDIS_PASSWORD_FLAG) else word for word in arguments
    )


def gcs_address(head_address: str, offset: int = 0) -> str:
    """Return ``host:port`` of the head, adding the default GCS port if *head_address* has none."""
    return head_address if ":" in head_address else f"{head_address}:{GCS_PORT + offset}"


def ray_start_environment(options: RayOptions) -> dict[str, str]:
    """Return the environment variables for `ray_start_command`."""
    found = {
        **server_environment(),
        # Autoscaler v2, which `ray up` requests, mistakes the head for one of the workers that it must start.
        "RAY_enable_autoscaler_v2": "0",
        "RAY_health_check_initial_delay_ms": str(HEALTH_CHECK_INITIAL_DELAY_MS),
        "RAY_health_check_period_ms": str(HEALTH_CHECK_PERIOD_MS),
        "RAY_health_check_timeout_ms": str(HEALTH_CHECK_TIMEOUT_MS),
        "RAY_health_check_failure_threshold": str(HEALTH_CHECK_FAILURES),
        # The watchdog trims the logs long before this limit, which only stops a flood between two trims.
        "RAY_ROTATION_MAX_BYTES": str(LOG_BYTES_MAX),
        "RAY_ROTATION_BACKUP_COUNT": str(LOG_BACKUPS),
        **PYTHON_MATCH_ENVIRONMENT,
    }
    kind, _, rest = options.gcs_storage.partition(":")
    if kind == "rocksdb":
        found |= {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": rest}
    elif kind:
        found["RAY_REDIS_ADDRESS"] = options.gcs_storage if kind == "rediss" else urlsplit(options.gcs_storage).netloc
    return found


def gcs_storage_of(environment: Mapping[str, str]) -> str:
    """Return where a head with this `ray_start_environment` stores its state, or "" if it is in memory."""
    return environment.get("RAY_gcs_storage_path") or environment.get("RAY_REDIS_ADDRESS", "")


def host_resources(own_addresses: Collection[str], edge_addresses: Collection[str]) -> Mapping[str, float]:
    """Return a host's Ray resources: edge if one of its addresses is in *edge_addresses*, else sequencer."""
    return {EDGE: 1.0} if set(own_addresses) & set(edge_addresses) else {SEQUENCER: 1.0}
