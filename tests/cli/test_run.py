"""`flashblocks run` reads its own flags, upstream flags and the environment, in that order of precedence."""

import argparse
import os
from typing import Any

import pytest

from flashblocks.actors.component import process
from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.cli import run
from flashblocks.cli.main import main
from tests.support.ports import CLOSED_ADDRESS

PROXY = f"websocket-proxy --upstream-ws ws://{CLOSED_ADDRESS}"
BOOST = f"rollup-boost --l2-url http://{CLOSED_ADDRESS} --builder-url http://{CLOSED_ADDRESS}"
BOOST += f" --builder-ws-url ws://{CLOSED_ADDRESS}"


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, dict[str, Any]]]:
    """The (component, settings values) that the command would have started."""
    calls: list[tuple[str, dict[str, Any]]] = []

    def record_call(component: str, values: dict[str, Any]) -> int:
        calls.append((component, values))
        return 0

    monkeypatch.setattr(process, "run_component", record_call)
    return calls


def test_flags_override_environment(started: list[tuple[str, dict[str, Any]]], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("UPSTREAM_WS", "ws://from-environment/ws")
    monkeypatch.setenv("LISTEN_ADDR", "0.0.0.0:1")
    assert main(["run", "websocket-proxy", "--port", "2"]) == 0
    ((component, values),) = started
    assert component == "websocket-proxy"
    assert values == {
        "upstream_ws": "ws://from-environment/ws",
        "host": "0.0.0.0",
        "port": "2",
        "name": "websocket-proxy",
    }


def test_accepts_upstream_flags(started: list[tuple[str, dict[str, Any]]]) -> None:
    assert main(["run", "conductor", "--raft.server.id", "sequencer-1", "--consensus.port=50051"]) == 0
    assert started[0][1] == {"name": "sequencer-1", "raft_port": "50051"}


def test_accepts_upstream_rollup_boost_command_line(
    started: list[tuple[str, dict[str, Any]]], capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = """--l2-jwt-token 0x11 --builder-jwt-path /b --l2-url http://l2:8551 --builder-url http://b:8551
        --rpc-port 8081 --flashblocks --flashblocks-builder-url ws://b:1111 --flashblocks-port 1112
        --debug-server-port 5555 --execution-mode dry-run --ignore-unhealthy-builders=true
        --metrics --metrics-port 9090 --log-level debug --flashblock-builder-ws-max-reconnect-ms 5000"""
    assert main(["run", "rollup-boost", *arguments.split()]) == 0
    assert started[0][1] == {
        "name": "rollup-boost",
        "l2_jwt_token": "0x11",
        "builder_jwt_path": "/b",
        "l2_url": "http://l2:8551",
        "builder_url": "http://b:8551",
        "engine_port": "8081",
        "builder_ws_url": "ws://b:1111",
        "ws_port": "1112",
        "debug_port": "5555",
        "execution_mode": "dry-run",
        "ignore_unhealthy_builders": "true",
        "metrics_port": "9090",
        "log_level": "debug",
        "builder_ws_max_reconnect_ms": "5000",
    }
    assert "--flashblocks has no effect" in capsys.readouterr().err


def test_boolean_flag_needs_no_value(started: list[tuple[str, dict[str, Any]]]) -> None:
    assert main(["run", "builder", "--builder.enable-revert-protection", "--rpc-port", "1"]) == 0
    assert started[0][1] == {"name": "builder", "enable_revert_protection": "true", "rpc_port": "1"}


def test_accepts_upstream_builder_command_line(
    started: list[tuple[str, dict[str, Any]]], capsys: pytest.CaptureFixture[str]
) -> None:
    arguments = """--flashblocks.port 1111 --backruns.enabled --backruns.max_landed_backruns_per_block 7
        --gas-limiter.enabled --gas-limiter.max-gas-per-address=1000000 --compute-limiter.enabled --http.port 1"""
    assert main(["run", "builder", *arguments.split()]) == 0
    assert started[0][1] == {"name": "builder", "ws_port": "1111", "rpc_port": "1"}
    warned = capsys.readouterr().err
    assert "--backruns.enabled has no effect" in warned
    assert "--gas-limiter.enabled has no effect" in warned


def test_unknown_flag_exits_with_usage(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as end:
        main(["run", "websocket-proxy", "--prot", "3"])
    assert end.value.code == 2
    assert "--prot" in capsys.readouterr().err


def test_missing_settings_are_named(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("UPSTREAM_WS", raising=False)
    assert main(["run", "websocket-proxy"]) == 2
    assert "missing: --upstream-ws" in capsys.readouterr().err


@pytest.mark.parametrize("component", sorted(COMPONENTS))
def test_every_component_has_flags(component: str) -> None:
    parser = argparse.ArgumentParser()
    run.configure(parser, [component])
    assert "--log-level" in parser.format_help()


def test_accepts_documented_upstream_start_commands(started: list[tuple[str, dict[str, Any]]]) -> None:
    rbuilder = "builder node --chain /g.json --http --authrpc.port 9551 --authrpc.jwtsecret /jwt.hex --datadir /d"
    op_node = """op-node --l1=http://a --l2=http://el:8551 --l2.jwt-secret=/jwt.hex --rollup.config=/r
        --sequencer.enabled --sequencer.l1-confs=5 --p2p.listen.tcp=9003 --conductor.rpc-timeout=1m30s"""
    assert [main(["run", *command.split()]) for command in (rbuilder, op_node)] == [0, 0]
    assert started[0][1]["genesis_path"] == "/g.json" and started[0][1]["engine_port"] == "9551"
    assert started[1][1]["genesis_path"] == "/r" and started[1][1]["engine_url"] == "http://el:8551"
    assert started[1][1]["conductor_rpc_timeout_ms"] == "90000"


@pytest.mark.parametrize(
    "wrong",
    [
        "op-node --conductor.rpc-timeout=soon",
        "builder node --chain /no/such/file",
        "fallback-el --name a --genesis-path /dev/null",
        "op-node --name a --engine-url http://127.0.0.1:1 --genesis-path /dev/null",
        "conductor --name a --data-dir /tmp --raft-peers a=b --raft-password-path /no/such/file --genesis-hash 0x1",
        "rollup-boost --execution-mode sometimes",
    ],
)
def test_invalid_settings_fail_without_traceback(wrong: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", *wrong.split()]) == 2
    output = capsys.readouterr().err
    assert output.startswith("flashblocks run: ") and "Traceback" not in output


@pytest.mark.parametrize("component", sorted(COMPONENTS))
def test_component_help_describes_settings(component: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["run", component, "--help"])
    output = " ".join(capsys.readouterr().out.split())
    assert f"usage: flashblocks run {component} " in output
    if component == "websocket-proxy":
        description = "Maximum number of subscriber connections per IP address; 0 means no limit"
        assert f"--per-ip-connection-limit VALUE {description} (default: 10)" in output


def service_variables(name: str) -> dict[str, str]:
    """Return the variables that Kubernetes sets for a Service."""
    link = "tcp://10.0.0.9:8545"
    return {
        **{f"{name}_PORT": link, f"{name}_SERVICE_HOST": "10.0.0.9", f"{name}_SERVICE_PORT": "8545"},
        **{f"{name}_SERVICE_PORT_HTTP": "8545", f"{name}_PORT_8545_TCP": link, f"{name}_PORT_8545_TCP_PROTO": "tcp"},
        **{f"{name}_PORT_8545_TCP_PORT": "8545", f"{name}_PORT_8545_TCP_ADDR": "10.0.0.9"},
    }


@pytest.mark.parametrize(
    ("component", "service"),
    [
        ("websocket-proxy", "FLASHBLOCKS_WEBSOCKET_PROXY"),
        ("conductor", "OP_CONDUCTOR"),
        ("conductor", "OP_CONDUCTOR_RPC"),
        ("op-node", "OP_NODE_METRICS"),
        ("builder", "FLASHBLOCKS"),
        ("rollup-boost", "RPC"),
    ],
)
def test_variables_of_a_kubernetes_service_are_no_settings(
    component: str,
    service: str,
    started: list[tuple[str, dict[str, Any]]],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    libraries = service_variables("RAY_GCS_SERVER") | service_variables("OTEL_COLLECTOR")
    for name, value in (service_variables(service) | libraries).items():
        monkeypatch.setenv(name, value)
    assert main(["run", component]) == 0
    assert started == [(component, {"name": component})]
    assert capsys.readouterr().err == ""
    assert libraries.keys().isdisjoint(os.environ)


@pytest.mark.parametrize(
    ("command", "source", "value"),
    [
        (PROXY, "FLASHBLOCKS_WEBSOCKET_PROXY_PORT", "many"),
        (PROXY, "LISTEN_ADDR", "127.0.0.1:99999"),
        (PROXY, "LOG_LEVEL", "loud"),
        (PROXY, "METRICS_ADDR", "nowhere"),
        (PROXY, "METRICS_GLOBAL_LABELS", "zone=a,zone=b"),
        (PROXY, "API_KEYS", "shop:hunter2,desk:hunter2"),
        (PROXY, "FLASHBLOCKS_WEBSOCKET_PROXY_TRUSTED_PROXY_ADDRESSES", "balancer"),
        (PROXY, "FLASHBLOCKS_WEBSOCKET_PROXY_JWT_SECRET_PATH", "/no/such/file"),
        (PROXY, "--global-connection-limit", "many"),
        (BOOST, "EXECUTION_MODE", "sometimes"),
        (BOOST, "L2_JWT_TOKEN", "hunter2"),
        ("conductor", "OP_CONDUCTOR_RPC_PORT", "many"),
        ("conductor", "--raft-peers", "a=h:1,b=h:2,b=h:3"),
        ("conductor", "FLASHBLOCKS_CONDUCTOR_RAFT_PEERS", "a=h"),
        ("conductor", "--peer-urls", "http://user:hunter2@a"),
        ("conductor", "--peer-urls", "http://user:hunter2@a?b=1,http://user:hunter2@a?b=2"),
    ],
    ids=lambda text: text.split()[0],  # a command has a port that differs between processes
)
def test_error_names_the_variable_or_flag_that_caused_it_and_no_secret(
    command: str, source: str, value: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv(source, value)
    assert main(["run", *command.split(), *([source, value] if source.startswith("--") else [])]) == 2
    output = capsys.readouterr().err
    assert f" {source}: " in output
    assert "hunter2" not in output
