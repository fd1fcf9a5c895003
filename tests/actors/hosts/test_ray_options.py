"""The ``ray start`` command and environment: fixed ports, token auth, GCS storage and option conflicts."""

import pytest

from flashblocks.actors.cluster.ray_environment import driver_environment
from flashblocks.actors.hosts.ray_options import (
    RayOptions,
    RayOptionsError,
    host_resources,
    ray_ports,
    ray_start_command,
    ray_start_environment,
    redact_command,
)


def options(**changes: object) -> RayOptions:
    return RayOptions(**{"address": "10.0.0.11", "head_address": "10.0.0.1", **changes})  # type: ignore[arg-type]


def test_worker_joins_head_on_pinned_port_with_its_resources() -> None:
    arguments = ray_start_command(options(resources={"sequencer": 1.0}), "/venv/bin/ray")
    assert arguments[:3] == ["/venv/bin/ray", "start", "--address=10.0.0.1:6379"]
    assert "--node-ip-address=10.0.0.11" in arguments
    assert '--resources={"sequencer": 1.0}' in arguments
    assert "--head" not in arguments


def test_head_has_no_resources_for_actors() -> None:
    arguments = ray_start_command(options(head=True, head_address="", autoscaling_config="/root/c.yaml"), "ray")
    assert {"--head", "--port=6379", "--num-cpus=0", "--resources={}"} <= set(arguments)
    assert "--autoscaling-config=/root/c.yaml" in arguments


def test_dashboard_is_optional_and_listens_on_the_heads_loopback() -> None:
    assert "--include-dashboard=false" in ray_start_command(options(head=True, head_address=""), "ray")
    arguments = ray_start_command(options(head=True, head_address="", dashboard=True), "ray")
    assert {"--include-dashboard=true", "--dashboard-host=127.0.0.1", "--dashboard-port=8265"} <= set(arguments)
    with pytest.raises(RayOptionsError, match="--dashboard requires --head"):
        options(dashboard=True).check()


def test_redis_password_is_passed_to_ray_and_redacted_in_logs() -> None:
    arguments = ray_start_command(options(head=True, head_address="", redis_password="s3cret"), "ray")
    assert "--redis-password=s3cret" in arguments
    assert "s3cret" not in redact_command(arguments)
    assert "--redis-password=" in redact_command(arguments)
    assert redact_command(["ray", "start", "--resources={}"]) == "ray start '--resources={}'"


def test_command_pins_every_listed_port() -> None:
    arguments = ray_start_command(options(head=True, head_address="", port_offset=100), "ray")
    for each in ray_ports(100):
        numbers = each.port.split("-")
        for flag, number in zip(each.flag.split("/"), numbers, strict=True) if each.flag else ():
            assert f"--{flag}={number}" in arguments


def test_environment_requires_token_and_tolerates_absent_head() -> None:
    found = ray_start_environment(options())
    assert found["RAY_AUTH_MODE"] == "token"
    assert int(found["RAY_gcs_rpc_server_reconnect_timeout_s"]) > 24 * 3600
    assert "RAY_gcs_storage" not in found


@pytest.mark.extended
@pytest.mark.cluster  # imports Ray; starts nothing
def test_python_patch_versions_may_differ(monkeypatch: pytest.MonkeyPatch) -> None:
    from ray._private.utils import check_version_info, compute_version_info

    ray_version, python, *_ = compute_version_info()
    remote = {"ray_version": ray_version, "python_version": python.rpartition(".")[0] + ".99"}
    with pytest.raises(RuntimeError, match="Version mismatch"):
        check_version_info(remote, "here", raise_on_mismatch=True)
    for found in (ray_start_environment(options()), driver_environment({})):
        with monkeypatch.context() as patch:
            patch.setenv("RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL", found["RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL"])
            check_version_info(remote, "here", raise_on_mismatch=True)


@pytest.mark.parametrize(
    ("storage", "wanted"),
    [
        ("rocksdb:/var/lib/gcs", {"RAY_gcs_storage": "rocksdb", "RAY_gcs_storage_path": "/var/lib/gcs"}),
        ("redis://10.0.0.5:6380", {"RAY_REDIS_ADDRESS": "10.0.0.5:6380"}),
        ("rediss://10.0.0.5:6380", {"RAY_REDIS_ADDRESS": "rediss://10.0.0.5:6380"}),
    ],
)
def test_gcs_storage_sets_environment(storage: str, wanted: dict[str, str]) -> None:
    found = ray_start_environment(options(head=True, head_address="", gcs_storage=storage))
    assert wanted.items() <= found.items()


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"head": True}, "either --head or --head-address"),
        ({"head_address": ""}, "either --head or --head-address"),
        ({"gcs_storage": "rocksdb:/x"}, "requires --head"),
        ({"head": True, "head_address": "", "gcs_storage": "rocksdb:relative"}, "ABSOLUTE"),
        ({"head": True, "head_address": "", "gcs_storage": "etcd://x"}, "redis://HOST"),
    ],
)
def test_rejects_conflicting_options(changes: dict[str, object], text: str) -> None:
    with pytest.raises(RayOptionsError, match=text):
        ray_start_command(options(**changes), "ray")


def test_host_is_edge_only_if_listed() -> None:
    assert host_resources(["10.0.0.21"], ["10.0.0.21", "10.0.0.22"]) == {"edge": 1.0}
    assert host_resources(["10.0.0.11"], ["10.0.0.21"]) == {"sequencer": 1.0}
    assert host_resources(["10.0.0.11"], [""]) == {"sequencer": 1.0}
