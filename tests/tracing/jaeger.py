"""Runs a real Jaeger for tests if one is on the PATH: `jaeger-all-in-one` (v1) or `jaeger` (v2)."""

from __future__ import annotations

import json
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from typing import Any

from tests.ports import free_ports

ALL_IN_ONE = "jaeger-all-in-one"
JAEGER = "jaeger"
START_S_MAX = 60.0
QUERY_S_MAX = 10.0
SKIP_REASON = f"no {ALL_IN_ONE} and no {JAEGER} on the PATH"


def find_binary() -> str | None:
    """Return the path of a Jaeger binary, or None."""
    return shutil.which(ALL_IN_ONE) or shutil.which(JAEGER)


class Jaeger:
    """An in-memory Jaeger process. `otlp_url` (HTTP) and `grpc_url` receive spans, and `url` serves queries."""

    def __init__(self) -> None:
        path = find_binary()
        assert path is not None
        query, http, grpc, *others = (str(port) for port in free_ports(15))
        self.url = f"http://127.0.0.1:{query}"
        self.otlp_url = f"http://127.0.0.1:{http}"
        self.grpc_url = f"http://127.0.0.1:{grpc}"
        options = (
            _v1_options(query, http, grpc, others)
            if path.endswith(ALL_IN_ONE)
            else _v2_options(query, http, grpc, others)
        )
        self._process = subprocess.Popen([path, *options], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        deadline = time.monotonic() + START_S_MAX
        while not self._is_ready():
            assert self._process.poll() is None, f"{path} exited with {self._process.returncode}"
            assert time.monotonic() < deadline, f"{path} does not respond at {self.url}"
            time.sleep(0.1)

    def close(self) -> None:
        """Terminate the process and wait for it."""
        self._process.terminate()
        self._process.wait()

    def query(self, path: str) -> Any:
        """Call the query API and return the `data` of its response, or None for a 404."""
        try:
            with urllib.request.urlopen(self.url + path, timeout=QUERY_S_MAX) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            with error:
                if error.code == 404:
                    return None
            raise

    def _is_ready(self) -> bool:
        try:
            self.query("/api/services")
        except OSError:
            return False
        return True


def _v1_options(query: str, http: str, grpc: str, others: list[str]) -> list[str]:
    ports = {
        "query.http-server": query,
        "collector.otlp.http": http,
        "collector.otlp.grpc": grpc,
        "query.grpc-server": others[0],
        "collector.grpc-server": others[1],
        "collector.http-server": others[2],
        "admin.http": others[3],
        "http-server": others[4],
    }
    agent = ("jaeger-binary.server", "jaeger-compact.server", "zipkin-compact.server")
    return [
        *(f"--{name}.host-port=127.0.0.1:{port}" for name, port in ports.items()),
        *(f"--processor.{name}-host-port=127.0.0.1:0" for name in agent),
    ]


def _v2_options(query: str, http: str, grpc: str, others: list[str]) -> list[str]:
    endpoints = {
        "extensions.jaeger_query.http.endpoint": query,
        "extensions.jaeger_query.grpc.endpoint": others[0],
        "receivers.otlp.protocols.http.endpoint": http,
        "receivers.otlp.protocols.grpc.endpoint": grpc,
        "receivers.jaeger.protocols.grpc.endpoint": others[1],
        "receivers.jaeger.protocols.thrift_http.endpoint": others[2],
        "receivers.zipkin.endpoint": others[3],
        "extensions.healthcheckv2.http.endpoint": others[4],
        "extensions.remote_sampling.http.endpoint": others[5],
        "extensions.remote_sampling.grpc.endpoint": others[6],
        "extensions.expvar.endpoint": others[7],
        "extensions.zpages.endpoint": others[8],
        "extensions.healthcheckv2.grpc.endpoint": others[9],
        "receivers.jaeger.protocols.thrift_binary.endpoint": others[10],
        "receivers.jaeger.protocols.thrift_compact.endpoint": others[11],
    }
    no_telemetry = "--set=service.telemetry.metrics.level=none"  # otherwise Jaeger binds port 8888, which may be in use
    return [no_telemetry, *(f"--set={name}=127.0.0.1:{port}" for name, port in endpoints.items())]
