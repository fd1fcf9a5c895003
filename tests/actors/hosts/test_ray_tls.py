"""How a host finds the cluster's TLS mode. gRPC's own server and client stand for Ray's, which are built on them."""

import os
import socket
import stat
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import grpc
import msgspec
import pytest

from flashblocks.actors.cluster.ray_nodes import TLS_VARIABLES, tls_variables, with_cluster_tls, without_generated_tls
from flashblocks.actors.hosts import ray_probe
from flashblocks.actors.hosts.ray_certificates import issue_credentials
from flashblocks.actors.hosts.ray_probe import Mode, probe_server
from flashblocks.actors.hosts.ray_tls import NodeTls
from flashblocks.actors.hosts.ray_watchdog import WatchdogConfig, WatchdogFiles
from flashblocks.cli import host_ray
from flashblocks.cli.status import cluster_warnings
from tests.support.ports import CLOSED_ADDRESS, free_ports

TOKEN = "ab" * 32
HEAD, WORKER = "127.0.0.1", "127.0.0.2"
OWN_VARIABLES = {"RAY_USE_TLS": "1", "RAY_TLS_CA_CERT": "/etc/ray/ca.pem"}


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    for name in (*TLS_VARIABLES, "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / ".ray").mkdir()
    (tmp_path / ".ray/auth_token").write_text(f"{TOKEN}\r\n")


@contextmanager
def gcs(mode: Mode, token: str = TOKEN, port: int = 0) -> Iterator[int]:
    with ThreadPoolExecutor(1) as threads:
        server = grpc.server(threads)
        if mode is Mode.TLS:
            pem = issue_credentials(token.encode(), ())
            port = server.add_secure_port(f"{HEAD}:{port}", grpc.ssl_server_credentials([(pem, pem)], pem, True))
        else:
            port = server.add_insecure_port(f"{HEAD}:{port}")
        server.start()
        try:
            yield port
        finally:
            server.stop(None).wait()


def worker(head: str) -> WatchdogConfig:
    return WatchdogConfig(command=["ray", "start", f"--address={head}", f"--node-ip-address={WORKER}"], environment={})


@contextmanager
def watchdog(address: str, config: WatchdogConfig) -> Iterator[None]:
    files = WatchdogFiles(address)
    files.create_root()
    files.config.write_bytes(msgspec.json.encode(config))
    with open(files.try_lock()):
        yield


def test_worker_joins_a_head_with_tls() -> None:
    with gcs(Mode.TLS) as port:
        _, environment = worker(f"{HEAD}:{port}").prepare_start()
        assert environment["RAY_USE_TLS"] == "1"
        authority, certificate, key = (Path(environment[name]).read_bytes() for name in TLS_VARIABLES[1:])
        credentials = grpc.ssl_channel_credentials(authority, key, certificate)
        with grpc.secure_channel(f"{HEAD}:{port}", credentials, [("grpc.enable_http_proxy", 0)]) as channel:
            grpc.channel_ready_future(channel).result(60)
    assert stat.S_IMODE(os.stat(environment["RAY_TLS_SERVER_KEY"]).st_mode) == 0o600


def test_worker_follows_a_plain_head_to_tls_but_not_back(monkeypatch) -> None:
    with gcs(Mode.PLAIN) as port:
        config = worker(f"{HEAD}:{port}")
        assert "RAY_USE_TLS" not in config.prepare_start()[1]
    with gcs(Mode.TLS, port=port):
        assert config.prepare_start()[1]["RAY_USE_TLS"] == "1"
    for name, value in tls_variables(NodeTls(WORKER).credentials).items():  # as in the host's shells
        monkeypatch.setenv(name, value)
    with gcs(Mode.PLAIN, port=port), pytest.raises(OSError, match=r"no longer uses TLS.*delete .*127\.0\.0\.2\.json"):
        config.prepare_start()
    with gcs(Mode.PLAIN) as other_cluster:
        assert "RAY_USE_TLS" not in worker(f"{HEAD}:{other_cluster}").prepare_start()[1]
    assert not (Path.home() / ".flashblocks/tls/variables.sh").exists()


def test_worker_waits_for_its_head_instead_of_guessing() -> None:
    with pytest.raises(OSError, match="is not responding"):
        worker(CLOSED_ADDRESS).prepare_start()
    assert NodeTls(WORKER).read_mode() is None


def test_worker_with_another_token_is_told_so() -> None:
    with gcs(Mode.TLS, token="another") as port, pytest.raises(OSError, match="has the head's token"):
        worker(f"{HEAD}:{port}").prepare_start()


def test_name_that_the_heads_certificate_lacks_is_replaced_with_its_address(monkeypatch) -> None:
    resolve = socket.getaddrinfo
    monkeypatch.setattr(socket, "getaddrinfo", lambda _, *rest: resolve(HEAD, *rest))
    monkeypatch.setattr(socket, "gethostbyname", lambda _: HEAD)
    with gcs(Mode.TLS) as port:
        for name, used in (("head.example", HEAD), ("localhost", "localhost")):
            assert f"--address={used}:{port}" in worker(f"{name}:{port}").prepare_start()[0]


@pytest.mark.parametrize("own", [OWN_VARIABLES, {"RAY_USE_TLS": "0"}])
def test_users_own_variables_are_kept(own) -> None:
    node = NodeTls(HEAD)
    node.record_mode(Mode.TLS)
    generated = node.prepare_start({}, "")
    with watchdog(HEAD, worker("")):
        assert with_cluster_tls(own) == own
    assert node.prepare_start(own, "") == own
    assert without_generated_tls(own) == own
    assert without_generated_tls(generated) == {}
    assert not (Path.home() / ".flashblocks/tls/variables.sh").exists()


def test_driver_follows_the_running_node_instead_of_its_shell() -> None:
    node = NodeTls(HEAD)
    node.record_mode(Mode.TLS)
    generated = node.prepare_start({}, "")
    assert with_cluster_tls({}) == {}, "another tool has started Ray"
    with watchdog(HEAD, worker("")):
        assert with_cluster_tls({}) == generated
        node.record_mode(Mode.PLAIN)
        node.prepare_start(generated, "")
        assert with_cluster_tls(generated) == {}


def start_head(monkeypatch, port: int, *options: str) -> Mode | None:
    monkeypatch.setattr(host_ray, "_start_watchdog", lambda *_: 0)
    monkeypatch.setattr(host_ray, "_restart_watchdog", lambda *_: 0)
    words = ["start", "--restart", "--head", "--node-address", HEAD, f"--port-offset={port - 6379}"]
    assert host_ray.app([*words, *options]) == 0
    return NodeTls(HEAD).read_mode()


def test_new_head_uses_tls(monkeypatch) -> None:
    assert start_head(monkeypatch, 6379) is Mode.TLS


@pytest.mark.parametrize("mode", list(Mode))
def test_running_head_keeps_its_mode_also_after_a_reboot(mode, monkeypatch) -> None:
    with gcs(mode) as port, watchdog(HEAD, WatchdogConfig(command=["--head", f"--port={port}"], environment={})):
        assert start_head(monkeypatch, 6379) is mode
    assert start_head(monkeypatch, 6379) is mode


def test_head_without_a_record_stays_plain_after_a_power_loss(monkeypatch) -> None:
    with watchdog(HEAD, WatchdogConfig(command=["--head"], environment={})):
        pass
    assert start_head(monkeypatch, 6379) is Mode.PLAIN


@pytest.fixture
def free_port(monkeypatch) -> int:
    monkeypatch.setattr(host_ray.ray_options, "PORT_MAX", 2**17)  # for the workers' ports above an ephemeral one
    return free_ports(1)[0]


@pytest.mark.parametrize("storage", ["", "rocksdb:~/.ray", "redis://127.0.0.1:1"])
def test_stopped_head_without_a_record_stays_plain_for_a_waiting_worker(storage, free_port, monkeypatch) -> None:
    monkeypatch.setattr(ray_probe, "RECONNECT_S_MAX", 60)
    if not storage:  # a head in the foreground writes no log
        WatchdogFiles(HEAD).create_root()
        WatchdogFiles(HEAD).log.touch()
    options = [("grpc.max_reconnect_backoff_ms", 100), ("grpc.enable_http_proxy", 0)]
    with grpc.insecure_channel(f"{HEAD}:{free_port}", options) as channel:
        call = channel.unary_unary("/ray/Call").future(b"", wait_for_ready=True)
        assert start_head(monkeypatch, free_port, *(["--gcs-storage", storage] if storage else [])) is Mode.PLAIN
        assert call.cancel()


def test_worker_that_only_asks_for_the_mode_does_not_keep_the_head_plain(free_port, monkeypatch) -> None:
    monkeypatch.setattr(ray_probe, "RECONNECT_S_MAX", 0.5)
    with ThreadPoolExecutor(1) as thread:
        head = thread.submit(start_head, monkeypatch, free_port, "--gcs-storage", "rocksdb:~/.ray")
        while not head.done():
            assert probe_server(f"{HEAD}:{free_port}") is None
    assert head.result() is Mode.TLS


@pytest.mark.parametrize(("mode", "restarts"), [(Mode.PLAIN, 0), (Mode.TLS, 1)])
def test_plain_worker_restarts_only_once_its_head_uses_tls(mode, restarts, monkeypatch) -> None:
    restarted = []
    monkeypatch.setattr(host_ray, "_restart_watchdog", lambda *_: restarted.append(1) or 0)
    monkeypatch.setattr(host_ray, "_wait_until_running", lambda *_: 0)
    with gcs(mode) as port, watchdog(WORKER, worker(f"{HEAD}:{port}")):
        assert host_ray.app(["start", "--head-address", f"{HEAD}:{port}", "--node-address", WORKER]) == 0
    assert len(restarted) == restarts


@pytest.mark.parametrize("mode", list(Mode))
def test_status_says_how_to_encrypt_a_plain_cluster(mode, monkeypatch) -> None:
    monkeypatch.setattr(cluster_warnings, "is_loopback", lambda _: False)
    with gcs(mode) as port:
        assert probe_server(f"{HEAD}:{port}") is mode
        warnings = "".join(cluster_warnings.describe_ray_head(f"{HEAD}:{port}"))
    advice = [text in warnings for text in ("down --stop-ray", "replace Ray's token", "rotate-secrets")]
    assert advice == [mode is Mode.PLAIN] * 3
    assert bool(warnings) == (mode is Mode.PLAIN)
