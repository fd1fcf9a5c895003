"""The Dockerfile's health check: ``python -m flashblocks.cli.health_check``. It runs often, so it imports little."""

import http.client
import json
import sys
from http import HTTPStatus
from pathlib import Path
from urllib.parse import urlsplit

from flashblocks.actors.cluster.run_directory import running_clusters

INIT_COMMAND = Path("/proc/1/cmdline")
RESPONSE_S_MAX = 4.0


def check(init_command: Path = INIT_COMMAND) -> tuple[bool, str]:
    """Return whether the container is healthy, and why. It is if its cluster's rpc-node is ready, or it has none."""
    if b"up" not in init_command.read_bytes().split(b"\0"):
        return True, "the container's command is not `flashblocks up`"
    started = {state.started_at: run for run in running_clusters().values() if (state := run.read_state())}
    try:
        rpc = json.loads(started[min(started)].endpoints.read_bytes())["rpc"]  # `docker exec` may start later ones
    except OSError, ValueError:
        return False, "the cluster has not started"
    return (True, "the cluster has no rpc-node") if rpc is None else _query_readiness(rpc["http"])


def _query_readiness(url: str) -> tuple[bool, str]:
    # Unlike urllib, http.client ignores the proxy variables that Docker may set.
    connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=RESPONSE_S_MAX)
    try:
        connection.request("GET", "/readyz")
        response = connection.getresponse()
        return response.status == HTTPStatus.OK, response.read().decode(errors="replace")
    except (OSError, http.client.HTTPException) as error:
        return False, f"{url}: {error}"
    finally:
        connection.close()


if __name__ == "__main__":
    is_healthy, reason = check()
    sys.stdout.write(f"{reason}\n")
    sys.exit(not is_healthy)
