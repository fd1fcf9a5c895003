"""Who may use the development methods of the Dockerfile's entry point. It runs in a namespace, without an image."""

import json
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from flashblocks.actors.cluster.container import CONTAINER_VARIABLE
from flashblocks.actors.cluster.run_directory import ROOT_VARIABLE
from tests.deployment.images import ROOT
from tests.system.command_line import FLASHBLOCKS
from tests.system.namespaces import MACHINE_ADDRESS, NEIGHBOUR_ADDRESS, Namespace, machine_and_neighbour

ENTRY_POINT = json.loads(re.findall(r"(?m)^ENTRYPOINT (.*)", (ROOT / "Dockerfile").read_text())[0])
GATEWAY = NEIGHBOUR_ADDRESS
SIBLING = "198.51.100.3"
EVERYTHING = {"test method", "signing", "page", "RPC faults", "stream faults"}
CLIENT = """
import http.client, json, sys
from contextlib import suppress
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

host, source = sys.argv[1], (sys.argv[2], 0)
account = "0xf39Fd6e51aad88F6F4ce6aB8827279cffFb92266"

def call(port, path, method, *params):
    connection = http.client.HTTPConnection(host, port, source_address=source)
    with suppress(ConnectionRefusedError):
        body = json.dumps({"jsonrpc": "2.0", "id": 1, "method": method, "params": params})
        connection.request("POST", path, body, {"Content-Type": "application/json"})
        return connection.getresponse().read().decode()
    return ""

def subscribes(query):
    with suppress(InvalidStatus), connect(f"ws://{host}:8550/ws{query}", source_address=source, proxy=None):
        return True

assert '"result"' in call(8545, "/", "eth_chainId") and subscribes("")
allowed = {
    "test method": '"result"' in call(8545, "/", "anvil_impersonateAccount", account),
    "signing": '"result"' in call(8545, "/", "eth_sign", account, "0x00"),
    "page": "no-such-drill" in call(8090, "/", "page_drill", "no-such-drill"),
    "RPC faults": '"result"' in call(8545, "/public?faults=stale-state", "eth_chainId"),
    "stream faults": subscribes("?faults=gaps"),
}
print(json.dumps([name for name in allowed if allowed[name]]))
"""


@contextmanager
def started(*options: str) -> Iterator[tuple[Namespace, Namespace]]:
    """Yield the container's network, and another that has the gateway's address and the sibling's."""
    _, *words = ENTRY_POINT
    command = ("env", f"{CONTAINER_VARIABLE}=1", f"{ROOT_VARIABLE}=/tmp/fbe{os.getpid()}", FLASHBLOCKS)
    with machine_and_neighbour() as (container, outside):
        outside.run("ip", "address", "add", f"{SIBLING}/24", "dev", "eth0")
        try:
            container.run(*command, *words, *options, "--groups=1", "--proxies=1", "--detach")
            yield container, outside
        finally:
            container.run(*command, "down", check=False)


def allowed(network: Namespace, host: str, source: str) -> set[str]:
    return set(json.loads(network.run(sys.executable, "-c", CLIENT, host, source)))


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("options", "for_gateway", "for_sibling"),
    [
        pytest.param("--dev", EVERYTHING, set(), marks=pytest.mark.extended),
        pytest.param(f"--operator-addresses={SIBLING}", EVERYTHING, EVERYTHING, marks=pytest.mark.release),
        pytest.param("--insecure-dev-access", EVERYTHING, EVERYTHING, marks=pytest.mark.release),
        pytest.param("--no-dev-methods", set(), set(), marks=pytest.mark.release),
    ],
)
def test_access(options: str, for_gateway: set[str], for_sibling: set[str]) -> None:
    with started(options) as (container, outside):
        assert allowed(outside, MACHINE_ADDRESS, GATEWAY) == for_gateway
        assert allowed(outside, MACHINE_ADDRESS, SIBLING) == for_sibling
        assert allowed(container, "127.0.0.1", "127.0.0.1") == for_gateway | {"page"}


@pytest.mark.extended
def test_only_the_next_hops_of_default_routes_are_gateways() -> None:
    program = "from flashblocks.actors.cluster.container import default_gateways; print(*default_gateways())"
    with machine_and_neighbour() as (container, outside):
        container.run("ip", "route", "add", "0.0.0.0/1", "via", SIBLING)
        container.run("ip", "-6", "route", "add", "default", "via", "fe80::1", "dev", "eth0")
        outside.run("ip", "route", "add", "default", "dev", "eth0")
        assert container.run(sys.executable, "-c", program).split() == [GATEWAY, "fe80::1"]
        assert outside.run(sys.executable, "-c", program).split() == []
