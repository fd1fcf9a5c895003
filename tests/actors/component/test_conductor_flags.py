"""Every op-conductor flag and environment variable either sets a setting or warns that it has no effect."""

import contextlib
import socket
from pathlib import Path
from typing import Any

import msgspec
import pytest

from flashblocks.actors.component import process
from flashblocks.actors.component.process import settings_type
from flashblocks.actors.component.settings import from_environment, load
from flashblocks.actors.conductor.actor import Conductor
from flashblocks.actors.conductor.control import health_limits
from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcRejected
from flashblocks.cli.main import main
from tests.actors.group_under_test import Cluster
from tests.support.ports import free_ports

EFFECTIVE_FLAGS: dict[str, tuple[str, Any]] = {
    "rpc.addr=0.0.0.0": ("host", "0.0.0.0"),
    "rpc.port=8547": ("rpc_port", 8547),
    "rpc.enable-proxy=false": ("rpc_enable_proxy", False),
    "consensus.addr=10.0.0.1": ("raft_host", "10.0.0.1"),
    "consensus.port=50051": ("raft_port", 50051),
    "raft.server.id=sequencer-1": ("name", "sequencer-1"),
    "raft.storage.dir=/data/raft": ("data_dir", "/data/raft"),
    "node.rpc=http://node:9545": ("op_node_url", "http://node:9545"),
    "execution.rpc=http://el:8545": ("execution_url", "http://el:8545"),
    "healthcheck.interval=1": ("healthcheck_interval_s", 1.0),
    "healthcheck.unsafe-interval=5": ("healthcheck_unsafe_interval_s", 5.0),
    "healthcheck.safe-enabled=true": ("healthcheck_safe_enabled", True),
    "healthcheck.safe-interval=600": ("healthcheck_safe_interval_s", 600.0),
    "healthcheck.min-peer-count=2": ("healthcheck_min_peer_count", 2),
    "rollup-boost.healthcheck-timeout=1500ms": ("rollup_boost_healthcheck_timeout_s", 1.5),
    "healthcheck.rollup-boost-partial-healthiness-tolerance-limit=3": (
        "healthcheck_rollup_boost_partial_healthiness_tolerance_limit",
        3,
    ),
    "healthcheck.rollup-boost-partial-healthiness-tolerance-interval-seconds=60": (
        "healthcheck_rollup_boost_partial_healthiness_tolerance_interval_s",
        60.0,
    ),
    "rollupboost.ws-url=ws://boost:1112": ("rollup_boost_ws_url", "ws://boost:1112"),
    "websocket.server-port=8546": ("ws_port", 8546),
    "metrics.enabled=true": ("metrics_enabled", True),
    "metrics.addr=0.0.0.0": ("metrics_host", "0.0.0.0"),
    "metrics.port=7301": ("metrics_port", 7301),
    "paused=true": ("paused", True),
    "reorg-recovery.enabled=true": ("reorg_recovery_enabled", True),
    "rollup.config=/r.json": ("genesis_path", "/r.json"),
    "log.level=debug": ("log_level", "debug"),
}
IGNORED_FLAGS = [
    "consensus.advertised=a:1",
    "raft.bootstrap=true",
    "raft.snapshot-interval=120s",
    "raft.snapshot-threshold=8192",
    "raft.trailing-logs=10240",
    "raft.heartbeat-timeout=1000ms",
    "raft.lease-timeout=500ms",
    "supervisor.rpc=http://s",
    "healthcheck.execution-p2p-enabled=true",
    "healthcheck.execution-p2p-min-peer-count=1",
    "healthcheck.execution-p2p-rpc-url=http://el",
    "healthcheck.execution-p2p-check-api=net",
    "rollup-boost.enabled=true",
    "rollup-boost.next-enabled=true",
    "rollup-boost.next-healthcheck-url=http://b",
    "pprof.enabled=true",
    "pprof.addr=0.0.0.0",
    "pprof.port=6060",
    "pprof.path=/p",
    "pprof.type=cpu",
    "log.format=json",
    "log.color=true",
    "log.pid=true",
    "network=op-mainnet",
    "rpc.enable-admin=true",
    "raft.round-robin-leader-transfer=true",
    "execution.ws-url=ws://el",
    "override.karst=1783526401",
    "override.lagoon=1799683201",
]
REQUIRED_SETTINGS = {
    "data_dir": "/d",
    "name": "sequencer-1",
    "raft_peers": "sequencer-1=127.0.0.1:1",
    "raft_password_path": "/p",
    "op_node_url": "http://n",
    "rollup_boost_url": "http://b",
    "rollup_boost_ws_url": "ws://b",
}


@pytest.fixture
def started(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Stub out `run_component`, and return the list of setting values passed to it."""
    calls: list[dict[str, Any]] = []

    def remember(component: str, values: dict[str, Any]) -> int:
        calls.append(values)
        return 0

    monkeypatch.setattr(process, "run_component", remember)
    return calls


def loaded_value(values: dict[str, Any], field: str) -> Any:
    return getattr(load(settings_type("conductor"), {**REQUIRED_SETTINGS, **values}), field)


def flag_as_environment(flag: str) -> dict[str, str]:
    name, _, value = flag.partition("=")
    return {"OP_CONDUCTOR_" + name.upper().replace(".", "_").replace("-", "_"): value}


@pytest.mark.parametrize("flag", EFFECTIVE_FLAGS)
def test_flag_sets_its_setting(flag: str, started: list[dict[str, Any]]) -> None:
    assert main(["run", "conductor", f"--{flag}"]) == 0
    field, value = EFFECTIVE_FLAGS[flag]
    assert loaded_value(started[0], field) == value


@pytest.mark.parametrize("flag", EFFECTIVE_FLAGS)
def test_environment_variable_sets_its_setting(flag: str) -> None:
    warnings: list[str] = []
    values = from_environment("conductor", settings_type("conductor"), flag_as_environment(flag), warnings.append)
    field, value = EFFECTIVE_FLAGS[flag]
    assert loaded_value(values, field) == value
    assert warnings == []


@pytest.mark.parametrize("flag", IGNORED_FLAGS)
def test_ignored_flag_is_accepted_with_a_warning(
    flag: str, started: list[dict[str, Any]], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["run", "conductor", f"--{flag}"]) == 0
    assert started == [{"name": "conductor"}]
    assert f"--{flag.partition('=')[0]} has no effect: " in capsys.readouterr().err
    warnings: list[str] = []
    assert from_environment("conductor", settings_type("conductor"), flag_as_environment(flag), warnings.append) == {}
    assert [" has no effect: " in warning for warning in warnings] == [True]


def test_op_node_ignores_its_dependency_set(started: list[dict[str, Any]], capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["run", "op-node", "--interop.dependency-set=set.json"]) == 0
    assert len(started) == 1
    assert "--interop.dependency-set has no effect: interop is not supported" in capsys.readouterr().err


async def test_disabling_the_rpc_proxy_leaves_only_conductor_methods(tmp_path: Path) -> None:
    group = Cluster(tmp_path, 1).groups[0]
    conductor = Conductor(msgspec.structs.replace(group.settings, rpc_enable_proxy=False), group.log)
    await conductor.server.start()
    rpc = RpcClient(conductor.server.url)
    try:
        assert await rpc.call("conductor_active") is True
        for method in ("eth_getBlockByNumber", "optimism_syncStatus", "admin_sequencerActive", "miner_setMaxDASize"):
            with pytest.raises(RpcRejected, match="does not exist"):
                await rpc.call(method)
        assert {name.partition("_")[0] for name in conductor.rpc.methods()} == {"conductor", "flashblocks"}
    finally:
        await rpc.close()
        await conductor.close()


def test_silence_timeout_scales_with_healthcheck_interval() -> None:
    """At op-conductor's shortest interval, as at the default, three missed checks count as unresponsive."""
    settings = load(settings_type("conductor"), {**REQUIRED_SETTINGS, "healthcheck_interval_s": "1"})
    assert health_limits(settings).silence_s_max == 3.0
    assert health_limits(load(settings_type("conductor"), REQUIRED_SETTINGS)).silence_s_max == 0.75


@pytest.mark.parametrize("is_free", [True, False])
async def test_metrics_port_is_served_unless_it_is_in_use(is_free: bool, tmp_path: Path) -> None:
    (port,) = free_ports(1)
    group = Cluster(tmp_path, 1).groups[0]
    settings = msgspec.structs.replace(group.settings, metrics_enabled=True, metrics_port=port)
    conductor = Conductor(settings, group.log)
    with contextlib.nullcontext() if is_free else socket.create_server(("127.0.0.1", port)):
        await conductor.start()
    rpc = RpcClient(f"http://127.0.0.1:{port}" if is_free else conductor.server.url)
    try:
        status, body = await rpc.get("/metrics")
        assert status == 200 and b"op_conductor_epoch" in body
    finally:
        await rpc.close()
        await conductor.close()
