"""Runs the `jaeger` on the PATH (2.19 or newer) for tests, with the configuration of `flashblocks up --jaeger`."""

import json
import os
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from datetime import UTC, datetime, timedelta
from typing import Any
from urllib.parse import urlencode

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerPorts, jaeger_config
from flashblocks.tracing.reader import Span, spans_from_otlp
from tests.support.ports import free_ports

START_S_MAX = 90.0
QUERY_S_MAX = 10.0
SKIP_REASON = f"no {JAEGER} (v2) on the PATH"


def find_binary() -> str | None:
    """Return the path of the Jaeger binary, or None."""
    return shutil.which(JAEGER)


class Jaeger:
    """An in-memory Jaeger process. `otlp_url` (HTTP) and `grpc_url` receive spans, and `url` serves queries."""

    def __init__(self) -> None:
        query, http, grpc = free_ports(3)
        self.url = f"http://127.0.0.1:{query}"
        self.otlp_url = f"http://127.0.0.1:{http}"
        self.grpc_url = f"http://127.0.0.1:{grpc}"
        options = [
            f"--config=yaml:{jaeger_config(JaegerPorts(query, http))}",
            f"--set=receivers.otlp.protocols.grpc.endpoint=127.0.0.1:{grpc}",
        ]
        self._process = subprocess.Popen(
            [JAEGER, *options],
            env={**os.environ, "OTEL_TRACES_SAMPLER": "always_off"},
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        deadline = time.monotonic() + START_S_MAX
        while not self._is_ready():
            assert self._process.poll() is None, f"{JAEGER} exited with {self._process.returncode}"
            assert time.monotonic() < deadline, f"{JAEGER} does not respond at {self.url}"
            time.sleep(0.1)

    def close(self) -> None:
        """Terminate the process and wait for it."""
        self._process.terminate()
        self._process.wait()

    def services(self) -> set[str]:
        """Return the names of the services that have sent spans."""
        return set(get_json(f"{self.url}/api/v3/services").get("services", ()))

    def search(self, service: str, operation: str, attributes: dict[str, str]) -> list[Span]:
        """Return all spans of the traces of the last hour that have a matching span."""
        now = datetime.now(UTC)
        query = {
            "query.serviceName": service,
            "query.operationName": operation,
            "query.attributes": json.dumps(attributes),
            "query.startTimeMin": (now - timedelta(hours=1)).isoformat(),
            "query.startTimeMax": now.isoformat(),
            "query.searchDepth": 100,
        }
        result = get_json(f"{self.url}/api/v3/traces?{urlencode(query)}").get("result")
        return list(spans_from_otlp(result)) if result else []

    def _is_ready(self) -> bool:
        try:
            self.services()
            get_json(self.otlp_url)
        except OSError:
            return False
        return True


def get_json(url: str) -> Any:
    """Return the JSON at `url`, or an empty object for a 404."""
    try:
        with urllib.request.urlopen(url, timeout=QUERY_S_MAX) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            if error.code == 404:
                return {}
        raise
