"""The Dockerfile's image, used as docs/how-to/test-an-app.md and compose.yaml say, from outside the container.

buildah builds the image, on a Debian that stands in for `python:3.14-slim`. It runs in Linux namespaces with the page's
options, its Python programs and `leader kill`. Neither Docker nor Jaeger's image runs.
"""

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests.deployment.images import IMAGE, ROOT, WAIT_S_MAX, Container, Image
from tests.deployment.programs import find_program
from tests.docs.pages import examples
from tests.support.waiting import wait_until
from tests.system.namespaces import MACHINE_ADDRESS, NEIGHBOUR_ADDRESS, Namespace, loopback_only, machine_and_neighbour

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(1800)]

HOW_TO = examples(ROOT / "docs/how-to/test-an-app.md")
ACCOUNT = "0x" + "12" * 20
DEPOSITOR = "0x70997970C51812dc3A010C7d01b50e0d17dc79C8"
POST = """
import sys, urllib.request
request = urllib.request.Request(sys.argv[1], sys.argv[2].encode(), {"Origin": sys.argv[1]})
print(urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request).read().decode())
"""
PUBLISH = """
import asyncio, functools, sys

async def copy(reader, writer):
    while received := await reader.read(65536):
        writer.write(received)
    writer.close()

async def relay(port, reader, writer):
    inner_reader, inner_writer = await asyncio.open_connection(sys.argv[1], port)
    await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer), return_exceptions=True)

async def main():
    for host, port, target in (each.split(":") for each in sys.argv[2:]):
        await asyncio.start_server(functools.partial(relay, target), host, port)
    print("listening", flush=True)
    await asyncio.Future()

asyncio.run(main())
"""
"""Does what `docker run -p` does."""
COLLECTOR = """
import http.server, sys

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        if self.rfile.read(int(self.headers["Content-Length"])):
            print(self.path, flush=True)
        self.send_response(200)
        self.end_headers()

server = http.server.ThreadingHTTPServer((sys.argv[1], 4318), Handler)
print("listening", flush=True)
server.serve_forever()
"""


def documented(start: str) -> list[str]:
    (text,) = [each.key for each in HOW_TO if each.text.startswith(start)]
    return shlex.split(text)


def documented_program(text: str) -> str:
    (program,) = [each.text for each in HOW_TO if each.is_python and text in each.text]
    return program


@contextmanager
def running(network: Namespace, program: str, *arguments: str) -> Iterator[Iterator[str]]:
    """Run a Python program until the context ends. Wait for its first line of output, and yield the others."""
    command = network.command(sys.executable, "-uc", program, *arguments)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline()
            yield process.stdout
        finally:
            process.kill()


def call(client: Namespace, port: int, method: str, *params: Any) -> Any:
    body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
    response = json.loads(client.run(sys.executable, "-c", POST, f"http://127.0.0.1:{port}", body))
    assert "result" in response, response
    return response["result"]


def is_healthy(image: Image, container: Container) -> bool:
    kind, *command = image.config["Healthcheck"]["Test"]
    status = container.execute(*command).returncode
    assert kind == "CMD" and status in (0, 1)
    return status == 0


@contextmanager
def started(image: Image, network: Namespace, options: Sequence[str], **settings: Any) -> Iterator[Container]:
    """Yield a container of the image's entry point once its health check passes."""
    with image.start(network, [*image.config["Entrypoint"], *options], **settings) as container:
        container.wait_for_output("try next")
        wait_until(lambda: is_healthy(image, container), "the container is healthy", wait_s_max=WAIT_S_MAX)
        yield container


def test_how_to(image: Image) -> None:
    assert documented("docker build") == ["docker", "build", "-t", IMAGE, "."]
    run = documented("docker run")
    name = run[run.index("--name") + 1]
    ports = [run[index + 1] for index, word in enumerate(run) if word == "-p"]
    options = run[run.index(ports[-1]) + 2 :]
    assert run[-len(options) - 1] == IMAGE and all(each.startswith("127.0.0.1:") for each in ports)
    with (
        machine_and_neighbour() as (network, host),
        running(host, PUBLISH, MACHINE_ADDRESS, *ports),
        started(image, network, options, hostname="0123456789ab") as container,
    ):
        assert f"development methods are on for local programs, {NEIGHBOUR_ADDRESS};" in container.output()
        assert "docker exec 0123456789ab flashblocks leader kill" in container.output()
        assert container.run("id", "-u") != "0\n"
        assert {f"{port}/tcp" for port in network.exposed_ports()} == set(image.config["ExposedPorts"])

        balance = int(call(host, 8545, "eth_getBalance", DEPOSITOR, "latest"), 16)
        assert "'result'" in host.run(sys.executable, "-c", documented_program("flashblocks_injectDeposit"))
        listener = documented_program("async def listen")
        with running(host, listener), running(host, listener.replace("8550", "8560")) as second_stream:
            _, _, target, *command = documented("docker exec")
            assert target == name and "leads now" in container.run(*command)
            head = int(call(host, 8545, "eth_blockNumber"), 16)
            assert any(int(line.split()[0]) > head for line in second_stream)
        deposited = hex(balance + 10**18)
        wait_until(lambda: call(host, 8545, "eth_getBalance", DEPOSITOR, "latest") == deposited, "the deposit")

        funded = call(host, 8545, "eth_accounts")
        assert call(host, 8545, "eth_sendTransaction", {"from": funded[0], "to": funded[2]})
        call(host, 8545, "anvil_setBalance", ACCOUNT, "0x5")
        assert call(host, 8545, "eth_getBalance", ACCOUNT, "pending") == "0x5"
        call(host, 8545, "anvil_impersonateAccount", ACCOUNT)
        assert call(host, 8545, "eth_sendTransaction", {"from": ACCOUNT, "to": ACCOUNT, "gas": "0x5208"})
        assert call(host, 8090, "page_load") is True  # last, because that load changes the funded accounts' balances

        orphan = container.run("sh", "-c", "sleep 0.2 >/dev/null & echo $!").strip()
        wait_until(lambda: container.execute("test", "-e", f"/proc/{orphan}").returncode, "PID 1 reaps the orphan")
        assert container.stop() == 0, container.output()
        assert "stopping the cluster" in container.output() and "Traceback" not in container.output()


@pytest.fixture(scope="module")
def services() -> dict[str, Any]:
    """Return the services of compose.yaml, as Docker Compose understands them."""
    with loopback_only() as network:
        config = network.run(find_program("docker-compose"), "-f", ROOT / "compose.yaml", "config", "--format=json")
    return json.loads(config)["services"]


def test_compose_publishes_the_documented_ports_on_loopback_only(services: dict[str, Any]) -> None:
    published = {
        name: [f"{each.get('host_ip')}:{each['published']}:{each['target']}" for each in service["ports"]]
        for name, service in services.items()
    }
    run = documented("docker run")
    assert published == {"chain": [each for each in run if ":" in each], "jaeger": ["127.0.0.1:16686:16686"]}
    assert services["chain"]["container_name"] == run[run.index("--name") + 1]
    assert Path(services["chain"]["build"]["context"]) == ROOT
    assert re.fullmatch(r"jaegertracing/jaeger:2\.\d+\.\d+", services["jaeger"]["image"])


def test_compose_command_exports_spans_and_a_stalled_chain_is_unhealthy(image: Image, services: dict[str, Any]) -> None:
    """A stand-in receives the spans, because no package has Jaeger v2."""
    options = [*services["chain"]["command"], "--groups", "1", "--proxies", "1", "--data-dir", "/data"]
    options += ["--port", "7545"]  # the health check finds it
    with (
        machine_and_neighbour() as (network, jaeger),
        running(jaeger, COLLECTOR, NEIGHBOUR_ADDRESS) as exports,
        started(image, network, options, hosts={"jaeger": NEIGHBOUR_ADDRESS}) as container,
    ):
        assert next(exports) == "/v1/traces\n"
        (proxy,) = json.loads(container.run("cat", "/data/endpoints.json"))["proxies"]
        container.run("sh", "-c", f"kill -STOP {proxy['pid']}")
        wait_until(lambda: not is_healthy(image, container), "the health check fails")


def test_jaeger_option_points_to_compose(image: Image) -> None:
    with loopback_only() as network, image.start(network, [*image.config["Entrypoint"], "--jaeger"]) as container:
        assert container.engine.wait() == 1
        assert shlex.join(documented("docker compose")) in container.output() and "make" not in container.output()
