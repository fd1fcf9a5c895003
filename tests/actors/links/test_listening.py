"""Wildcard addresses: which IP versions each kind of listener serves, and whom it takes a client for."""

import asyncio
import socket
import sys
from contextlib import AsyncExitStack

import aiohttp
import pytest
import structlog

from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.component.process import with_standalone_wildcards
from flashblocks.actors.external import relay
from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import RpcServer
from flashblocks.actors.links.websocket.stream_server import HttpRoutesServer
from flashblocks.wire.forwarded_for import AddressAllowlist
from tests.support.ports import CLOSED_ADDRESS, free_ports
from tests.support.waiting import until
from tests.system.command_line import FLASHBLOCKS
from tests.system.namespaces import loopback_only

pytestmark = pytest.mark.skipif(not can_listen("::1", 0), reason="needs IPv6")

OTHER_IPV4 = "127.0.0.2"
OTHER_IPV6 = "fd00:7::1"


def accepts(host, port):
    try:
        socket.create_connection((host, port), 5).close()
    except ConnectionRefusedError:
        return False
    return True


async def caller_address():
    return CALLER.get().address


@pytest.mark.parametrize("wildcard", ["::", "[::]", "::0"])
async def test_ipv6_wildcard_serves_both_versions_without_mapping_addresses(wildcard):
    async with AsyncExitStack() as stack:
        rpc = RpcServer(wildcard, 0, {"address": caller_address}, name="test", log=structlog.get_logger())
        routes = HttpRoutesServer(wildcard, 0, {})
        for server in (rpc, routes):
            await server.start()
            stack.push_async_callback(server.close)
        (relayed,) = free_ports(1)
        stack.callback((await relay.serve(f"{wildcard}:{relayed}", CLOSED_ADDRESS)).close)
        for port in (rpc.port, routes.port, relayed):
            assert accepts(OTHER_IPV4, port) and accepts("::1", port)
        request = {"jsonrpc": "2.0", "id": 1, "method": "address"}
        async with aiohttp.request("POST", f"http://{OTHER_IPV4}:{rpc.port}", json=request) as response:
            assert (await response.json())["result"] == "127.0.0.1"


async def test_ipv6_wildcard_fails_if_the_ipv4_port_is_taken():
    with socket.create_server((OTHER_IPV4, 0)) as other:
        port = other.getsockname()[1]
        assert not can_listen("::", port)
        with pytest.raises(OSError, match="in use"):
            await HttpRoutesServer("::", port, {}).start()


@pytest.mark.parametrize("entry", ["10.0.0.9", "10.0.0.0/24", "::ffff:10.0.0.9", "::ffff:10.0.0.0/120"])
def test_access_lists_treat_a_mapped_address_as_its_ipv4_address(entry):
    allowed = AddressAllowlist([entry])
    assert "10.0.0.9" in allowed and "::ffff:10.0.0.9" in allowed
    assert "10.0.1.9" not in allowed and "::ffff:10.0.1.9" not in allowed


def test_conductor_keeps_the_ipv4_wildcard_on_a_kernel_without_ipv6(monkeypatch):
    monkeypatch.setattr("socket.has_ipv6", False)
    assert with_standalone_wildcards("conductor", {"host": "0.0.0.0"}) == {"host": "0.0.0.0"}


async def check_commands(directory):
    conductor = f"""run conductor --name a --raft-peers a=127.0.0.1:5050 --raft-password-path password --data-dir data
        --genesis-hash 0x{"11" * 32} --op-node-url http://{CLOSED_ADDRESS} --execution-url http://{CLOSED_ADDRESS}
        --rollup-boost-ws-url ws://{CLOSED_ADDRESS} --rpc.addr 0.0.0.0 --consensus.addr 0.0.0.0 --raft-port 5050
        --metrics.enabled --metrics.addr 0.0.0.0 --metrics.port 7300"""
    proxy = f"run websocket-proxy --upstream-ws ws://{CLOSED_ADDRESS} --host 0.0.0.0 --metrics-addr [::]:9000"
    async with AsyncExitStack() as stack:
        for line in (conductor, proxy):
            process = await asyncio.create_subprocess_exec(FLASHBLOCKS, *line.split(), cwd=directory)
            stack.push_async_callback(process.wait)
            stack.callback(process.kill)
        ports = (8547, 8546, 5050, 7300, 9000, 8550)
        await until(lambda: all(accepts(OTHER_IPV4, port) for port in ports), "IPv4", wait_s_max=100)
        assert [port for port in ports if not accepts(OTHER_IPV6, port)] == [8550]


@pytest.mark.extended
def test_ipv4_wildcard_covers_ipv6_only_for_a_standalone_conductor(tmp_path):
    (tmp_path / "password").write_text("5e" * 32)
    with loopback_only() as machine:
        machine.run("ip", "address", "add", f"{OTHER_IPV6}/128", "dev", "lo", "nodad")
        machine.run("sh", "-c", "echo 1 > /proc/sys/net/ipv6/bindv6only")
        machine.run(sys.executable, "-m", "tests.actors.links.test_listening", tmp_path)


if __name__ == "__main__":
    asyncio.run(check_commands(sys.argv[1]))
