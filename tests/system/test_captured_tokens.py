"""No token that a cluster or its commands send can be used by someone who has seen it."""

import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from flashblocks.actors.cluster.ray_environment import TOKEN_FILE
from flashblocks.wire.jwt import bearer_header, read_secret
from tests.chaos.faults.links import in_network
from tests.support.captured_tokens import find_plain_tokens, find_requests, find_tokens, try_tokens
from tests.support.waiting import wait_until
from tests.system.command_line import running_cluster
from tests.system.namespaces import loopback_only

pytestmark = [pytest.mark.cluster, pytest.mark.extended, pytest.mark.timeout(600)]

PACKET_BYTES_MAX = 1 << 17
BUFFER_BYTES = 64 << 20
SO_RCVBUFFORCE = 33
POLL_S = 0.05


@contextmanager
def recorded() -> Iterator[bytearray]:
    """Yield the packets with tokens on the loopback interface of the test's network, which are complete at the exit."""
    packets = bytearray()
    stop = threading.Event()
    last = b"the end of the capture"

    def record() -> None:
        while not stop.is_set():
            with suppress(TimeoutError):
                packet = tap.recv(PACKET_BYTES_MAX)
                if b"Bearer " in packet:
                    packets.extend(packet + b"\0")
                if last in packet:
                    return

    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(socket.ETHERTYPE_IP)) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, BUFFER_BYTES)
        tap.bind(("lo", socket.ETHERTYPE_IP))
        tap.settimeout(POLL_S)
        recorder = threading.Thread(target=record)
        recorder.start()
        try:
            yield packets
            with socket.socket(type=socket.SOCK_DGRAM) as marker:
                marker.bind(("127.0.0.1", 0))
                wait_until(lambda: marker.sendto(last, marker.getsockname()) and not recorder.is_alive())
        finally:
            stop.set()
            recorder.join()


def servers(endpoints: dict, *kinds: str) -> list[str]:
    """Return the host and port of these kinds of server, at every component but the proxies."""
    actors = [actor for group in endpoints["groups"] for actor in group["actors"].values()]
    actors += [*endpoints["rpc_nodes"], *endpoints["ingress"]]
    return [urlsplit(actor[kind]).netloc for actor in actors for kind in kinds if actor.get(kind)]


def test_no_captured_token_is_accepted(tmp_path: Path) -> None:
    with (
        loopback_only() as machine,
        open(f"/proc/{machine.pid}/ns/net") as network,
        in_network(network),
        recorded() as from_the_start,
        running_cluster("--groups", 2, "--proxies", 1, "--no-page", name="tokens") as cluster,
    ):
        ports = servers(cluster.endpoints, "rpc", "engine", "debug", "http")
        cluster.run("load", "--tps", "5", "--duration", "1")
        cluster.run("status", check=False)
        cluster.run("drop", "0x" + "ab" * 32, check=False)
        cluster.run("call", "flashblocks_story", "--on", "conductor,op-node,rollup-boost")
        cluster.run("leader", "transfer", check=False)
        cluster.run("incident", "--save", str(tmp_path / "incident"), check=False)
        wait_until(lambda: b"GET /story" in from_the_start, "the capture has the last command")
        # The Ray of a single machine has no TLS, and never leaves loopback.
        ray_token = (cluster.root / cluster.name / TOKEN_FILE).read_bytes().strip()
        packets = bytes(from_the_start).replace(b"Bearer " + ray_token, b"")
        cluster.run("status", check=False)  # every process has now read the requests in the capture

        requests = find_requests(packets)
        for sent in (b"engine_getPayload", b"admin_dropTransaction", b"conductor_transferLeader", b"flashblocks_story"):
            assert any(sent in request.body for request in requests), sent
        assert {"/ws", "/flashblocks/v1/transactions", "/story"} <= {urlsplit(each.path).path for each in requests}
        engines = servers(cluster.endpoints, "engine")  # they have no open reads
        signed = [each for each in requests if each.headers["Host"] not in engines]
        for read in (b'"flashblocks_status"', b'"conductor_leader"', b'"optimism_syncStatus"', b'"eth_getTransaction'):
            assert [each.headers["Host"] for each in signed if read in each.body] == [], read
        assert find_plain_tokens(packets) == set()
        assert try_tokens(find_tokens(packets), requests, ports) == []

        # A user's plain token is accepted, and the same check finds that.
        secret = read_secret(Path(cluster.endpoints["jwt_secret"]).read_text())
        for port in ports:
            plain = set(bearer_header(secret, time.time()).values())
            assert try_tokens(plain, [], [port]) == [f"an operator call at {port}"]
