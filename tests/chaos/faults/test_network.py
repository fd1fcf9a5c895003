"""Tests of network partitions: selecting flows from the kernel's socket table and, as root, dropping them with nft."""

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
from types import SimpleNamespace

import pytest

from flashblocks.actors.local import firewall
from flashblocks.chaos.faults import network
from flashblocks.chaos.faults.network import (
    BOTH,
    ESTABLISHED,
    INTO,
    OUT_OF,
    Socket,
    connections_between,
    flows_to_drop,
    nft_add_elements,
    nft_ruleset,
    parse_sockets,
)
from tests.support.endpoints import make_group

LISTEN = 0x0A
TABLE = """\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:13BA 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 101 1 0 100 0 0 10 0
   1: 0100007F:13BA 0100007F:D431 01 00000000:00000000 00:00000000 00000000     0        0 102 1 0 20 4 30 10 -1
   2: 0100007F:D431 0100007F:13BA 01 00000000:00000000 00:00000000 00000000     0        0 103 1 0 20 4 30 10 -1
"""


def test_parses_proc_net_tcp():
    assert parse_sockets(TABLE) == [
        Socket(5050, 0, LISTEN, 101),
        Socket(5050, 54321, ESTABLISHED, 102),
        Socket(54321, 5050, ESTABLISHED, 103),
    ]


def test_only_connections_between_the_sides_cross():
    left = [Socket(5050, 54321, ESTABLISHED, 1), Socket(5050, 40000, ESTABLISHED, 2), Socket(5050, 0, LISTEN, 3)]
    right = [Socket(54321, 5050, ESTABLISHED, 4), Socket(9, 40000, ESTABLISHED, 5)]
    assert connections_between(left, right) == {(5050, 54321)}


def test_direction_selects_dropped_flows():
    pairs = [(5050, 54321)]
    assert flows_to_drop(pairs, OUT_OF) == {(5050, 54321)}
    assert flows_to_drop(pairs, INTO) == {(54321, 5050)}
    assert flows_to_drop(pairs, BOTH) == {(5050, 54321), (54321, 5050)}


def test_ruleset_lists_every_flow_and_omits_empty_sets():
    text = nft_ruleset("t", [5050, 5150], [(1, 2), (3, 4)])
    assert "tcp dport { 5050, 5150 }" in text
    assert "add element inet t cut { 1 . 2, 3 . 4 }" in text
    assert "dport {" not in nft_ruleset("t", [], [])
    assert nft_add_elements("t", []) == ""


async def connection():
    """Open a loopback connection and return (server, client streams, server-side streams)."""
    accepted = asyncio.get_running_loop().create_future()
    server = await asyncio.start_server(lambda r, w: accepted.set_result((r, w)), "127.0.0.1", 0)
    near = await asyncio.open_connection(*server.sockets[0].getsockname())
    return server, near, await accepted


@pytest.mark.extended
@pytest.mark.skipif(network.partition_skip_reason(None) is not None, reason="needs root and nft")
async def test_cut_connection_is_silent_and_resumes_when_healed():
    server, near, far = await connection()
    ports = near[1].get_extra_info("sockname")[1], far[1].get_extra_info("sockname")[1]
    table = firewall.new_table_name()
    network.run_nft(nft_ruleset(table, [], flows_to_drop([ports], OUT_OF)))
    try:
        far[1].write(b"to the mute")
        assert await near[0].read(20) == b"to the mute"
        near[1].write(b"lost?")
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(far[0].read(20), 0.3)
    finally:
        network.run_nft(f"delete table inet {table}\n")
    assert await asyncio.wait_for(far[0].read(20), 30) == b"lost?"
    for one in (near[1], far[1]):
        one.close()
        with contextlib.suppress(OSError):
            await one.wait_closed()
    server.close()


def test_the_sockets_of_a_process_are_found():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        own_inodes = network.socket_inodes([os.getpid()])
        with open("/proc/net/tcp") as table:
            (found,) = [one for one in parse_sockets(table.read()) if one.local_port == port and one.state == LISTEN]
        assert found.inode in own_inodes
    ended = subprocess.Popen([sys.executable, "-c", ""])
    ended.wait()
    assert network.socket_inodes([ended.pid]) == set()


def test_the_raft_ports_are_those_of_the_groups():
    groups = [make_group("a", conductor={"raft": address}) for address in ("127.0.0.1:5050", "10.0.0.7:5150")]
    assert network.raft_ports(groups) == [5050, 5150]


@pytest.mark.parametrize("kind", ["proxies", "rpc_nodes", "ingress"])
async def test_edge_partition_cuts_the_edge_but_no_peer(target, monkeypatch, kind):
    leader, peer, *_ = target.groups()
    edge = {"proxies": [], "rpc_nodes": [], "ingress": [], kind: [SimpleNamespace(pid=7)]}
    ends = [(leader.conductor.pid, 9500, 40001), (7, 40001, 9500)]
    ends += [(leader.conductor.pid, 5050, 40002), (peer.conductor.pid, 40002, 5050)]
    sockets = [Socket(local, remote, ESTABLISHED, inode=local) for _, local, remote in ends]
    scripts = []
    monkeypatch.setattr(target, "endpoints", lambda: SimpleNamespace(**edge))
    monkeypatch.setattr(network, "parse_sockets", lambda _: sockets)
    monkeypatch.setattr(network, "socket_inodes", lambda pids: {local for pid, local, _ in ends if pid in pids})
    monkeypatch.setattr(network, "remove_stale_tables", lambda: None)
    monkeypatch.setattr(network, "run_nft", scripts.append)
    monkeypatch.setattr(firewall, "run_nft", scripts.append)
    fault = network.EdgePartition(target, leader)
    await fault.inject()
    await fault.lift()
    assert "cut { 9500 . 40001, 40001 . 9500 }" in scripts[0]
    assert "tcp dport { 9003, 9004, 9500 }" in scripts[0]


@pytest.mark.extended
@pytest.mark.skipif(network.partition_skip_reason(None) is not None, reason="needs root and nft")
def test_partitions_are_skipped_for_root_without_net_admin():
    code = "from flashblocks.chaos.faults.network import partition_skip_reason as reason; print(reason(None))"
    as_in_docker = ["setpriv", "--bounding-set=-net_admin", "--inh-caps=-net_admin", sys.executable, "-c", code]
    assert "--cap-add NET_ADMIN" in subprocess.run(as_in_docker, capture_output=True, text=True, check=True).stdout
