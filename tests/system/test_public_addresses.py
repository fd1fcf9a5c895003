"""A cluster whose hosts have public addresses and an HTTP proxy. The two namespaces have no route to anything else."""

import json
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, STANDARD_JAEGER, JaegerError, find_jaeger
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from tests.support.waiting import wait_until
from tests.system.command_line import FLASHBLOCKS
from tests.system.namespaces import Namespace, machine_and_neighbour

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(600)]

HEAD = "11.0.0.1"
WORKER_SOURCE = "11.0.0.2"
"""The worker's first address, from which it connects. Ray knows it by its second."""
WORKER = "11.0.0.3"
PROXY = """
import socket, sys

with socket.create_server(("127.0.0.1", 3128)) as server:
    while True:
        with server.accept()[0] as client, open(sys.argv[1], "ab") as log:
            log.write(client.recv(100))
"""
READ_STREAM = """
import asyncio
from flashblocks.chaos.api import connect
from flashblocks.client import stream

with connect("default") as chain:
    chain.call("eth_chainId")
    asyncio.run(asyncio.wait_for(anext(stream(chain.target.endpoints().stream)), 60))
"""


def test_spans_and_clients_bypass_the_proxy() -> None:
    try:
        program, _ = find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with (
        machine_and_neighbour() as (worker, head),
        tempfile.TemporaryDirectory(dir="/tmp") as home,  # short, for Ray's sockets
        ExitStack() as stack,
    ):
        variables = [f"HOME={home}", f"RAY_TMPDIR={home}", f"{ROOT_VARIABLE}={home}/run", "no_proxy=", "NO_PROXY="]
        variables += (f"{name}_proxy=http://127.0.0.1:3128" for name in ("http", "https", "all", "grpc"))

        def run(host: Namespace, *words: str) -> str:
            return host.run("env", *variables, FLASHBLOCKS, *words)

        for host, address in ((head, HEAD), (worker, WORKER_SOURCE), (worker, WORKER)):
            host.run("ip", "address", "add", f"{address}/24", "dev", "eth0")
        (proxied := Path(home, "proxied")).touch()
        for host in (head, worker):
            stack.callback(
                stack.enter_context(subprocess.Popen(host.command(sys.executable, "-c", PROXY, proxied))).kill
            )
        run(head, "ray", "token")
        roles = ("--resources", json.dumps({"sequencer": 1, "edge": 1}), "--port-offset=1000")
        for host, address, role in (
            (head, HEAD, ["--head"]),
            (worker, WORKER, [f"--head-address={HEAD}:6379", *roles]),
        ):
            stack.callback(run, host, "ray", "stop", "--node-address", address)
            run(host, "ray", "start", "--node-address", address, *role)
        stack.callback(run, head, "down")
        run(head, "up", f"--address={HEAD}:6379", "--detach", "--groups=1", "--proxies=1", "--jaeger", program)

        services = ("curl", "--silent", "--noproxy", "*", f"{STANDARD_JAEGER}/api/services")
        wait_until(lambda: '"rpc-node"' in head.run(*services), "Jaeger has the worker's spans")
        head.run("env", *variables, sys.executable, "-c", READ_STREAM)
        assert not proxied.read_bytes(), proxied.read_text()
