"""Upstream binaries started by the cluster listen only on loopback."""

import asyncio
import os
import re
import shutil
import sys
import time
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

import pytest
import structlog

from flashblocks.actors.cluster.placement import LOOPBACK
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import can_listen, choose_ports
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.component.process import create_component
from tests.support.ports import free_ports

LISTENING, UDP_OPEN = "0A", "07"  # Linux, include/net/tcp_states.h


def listen_addresses(pid: int) -> Iterator[str]:
    """Yield the IP addresses of a process's listening TCP sockets and open UDP sockets."""
    links = [os.readlink(each) for each in Path(f"/proc/{pid}/fd").iterdir()]
    own = {found[1] for link in links if (found := re.fullmatch(r"socket:\[(\d+)\]", link))}
    for kind, wanted in (("tcp", LISTENING), ("tcp6", LISTENING), ("udp", UDP_OPEN), ("udp6", UDP_OPEN)):
        for line in Path(f"/proc/{pid}/net/{kind}").read_text().splitlines()[1:]:
            words = line.split()
            if words[9] in own and words[3] == wanted:
                raw = bytes.fromhex(words[1].partition(":")[0])
                packed = b"".join(raw[at : at + 4][::-1] for at in range(0, len(raw), 4))
                yield str(ip_address(packed))


async def test_helper_detects_a_public_listener() -> None:
    (port,) = free_ports(1)
    code = f"import socket, time; s = socket.create_server(('', {port})); print(flush=True); time.sleep(60)"
    program = await asyncio.create_subprocess_exec(sys.executable, "-c", code, stdout=asyncio.subprocess.PIPE)
    try:
        assert program.stdout is not None
        await program.stdout.readline()
        assert list(listen_addresses(program.pid)) == ["0.0.0.0"]
    finally:
        program.kill()
        await program.wait()


@pytest.mark.release
async def test_external_geth_listens_on_loopback_only(tmp_path: Path) -> None:
    path = shutil.which("op-geth")
    if path is None:
        pytest.skip("no op-geth on the PATH")
    options = ClusterOptions(groups=1, proxies=1, seats={"fallback-el": [path]})
    prepare_data_directory(tmp_path, options, int(time.time()))
    ports = choose_ports(
        groups=1,
        proxies=1,
        rpc_nodes=1,
        ingresses=1,
        standard_first=False,
        reserved=frozenset(),
        is_free=lambda port: can_listen(LOOPBACK, port),
    )
    plan = next(each for each in build_plan(options, ports, tmp_path) if each.component == "fallback-el")
    external = create_component(plan.component, plan.settings, structlog.get_logger())
    await external.start()
    try:
        found = set(listen_addresses(external.pid))
        assert found and found <= {LOOPBACK, "::1"}
    finally:
        await external.close()
