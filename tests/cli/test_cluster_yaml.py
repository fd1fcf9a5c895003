"""cluster.yaml and its AWS and Kubernetes variants are valid and match this repository."""

import json
import re
import tomllib
from importlib.metadata import version
from typing import Any

import pytest
from cryptography import x509

from flashblocks.actors.cluster.ray_nodes import TLS_FILE_VARIABLES
from flashblocks.cli.main import main
from tests.actors.hosts.example_spec import cluster_spec
from tests.chaos.simulation.scenario import DefaultScenario
from tests.cli.cluster_files import ROOT, load, yaml

FILES = ("cluster.yaml", "docs/cluster-aws.yaml")
NODES = 7


@pytest.mark.cluster  # imports Ray's launcher; starts nothing
@pytest.mark.parametrize("name", FILES)
def test_ray_accepts_config(name: str) -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = prepare_config(load(name))
    validate_config(config)  # Ray's own JSON schema, and its checks of the node types
    types = config["available_node_types"]
    workers = sum(kind["min_workers"] for kind in types.values())
    assert workers == config["max_workers"] == NODES - 1


@pytest.mark.parametrize("name", FILES)
def test_start_commands_match_launcher_expectations(name: str) -> None:
    config = load(name)
    (head,) = config["head_start_ray_commands"]
    assert "ray start" in head
    assert "--autoscaling-config=~/ray_bootstrap_config.yaml" in head
    assert "$RAY_HEAD_IP" in config["worker_start_ray_commands"][0]


@pytest.mark.parametrize("name", FILES)
def test_start_commands_parse(name: str) -> None:
    from flashblocks.cli.host_ray import build_parser

    for key in ("head_start_ray_commands", "worker_start_ray_commands"):
        for command in load(name)[key]:
            words = command.replace("$RAY_HEAD_IP", "192.0.2.10").split()
            assert words[:2] == ["flashblocks", "ray"]
            build_parser().parse_args(words[2:])


@pytest.mark.parametrize("name", FILES)
def test_the_setup_script_and_the_whole_package_are_mounted(name: str) -> None:
    config = load(name)
    mounts = config["file_mounts"]
    _, script, _ = config["setup_commands"][-1].split()
    assert mounts.pop(script) == "cluster-setup.sh"
    assert mounts.pop("~/.ray/auth_token") == "~/.ray/auth_token"
    assert mounts.pop("~/.ray/last_up") == "/proc/sys/kernel/random/uuid"
    assert all(target == f"~/.flashblocks/tree/{source}" for target, source in mounts.items())
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    packages = {"flashblocks", *(path.name for path in (ROOT / "flashblocks").iterdir() if path.is_symlink())}
    # Mounted individually, because Ray hashes every file under a mount and the full tree includes a virtualenv.
    assert set(mounts.values()) == {
        "pyproject.toml",
        "setup.py",
        "requirements.lock",
        project["project"]["readme"],
        *packages,
    }


@pytest.mark.cluster  # imports Ray's launcher; starts nothing
def test_ray_accepts_a_second_edge_host() -> None:
    from ray.autoscaler._private.util import prepare_config, validate_config

    config = load("cluster.yaml")
    config["provider"]["worker_ips"].append("192.0.2.32")
    config = prepare_config(config)
    validate_config(config)
    assert [kind["min_workers"] for kind in config["available_node_types"].values()] == [NODES]


def test_both_files_install_alike_and_survive_an_edit() -> None:
    own, cloud = map(load, FILES)
    assert cloud["setup_commands"][-len(own["setup_commands"]) :] == own["setup_commands"]
    for key in ("file_mounts", "initialization_commands", "head_start_ray_commands"):
        assert cloud[key] == own[key]
    assert own["provider"]["disable_launch_config_check"] is cloud["provider"]["disable_launch_config_check"] is True


def test_cloud_volumes_outlive_their_instances() -> None:
    config = load("docs/cluster-aws.yaml")
    assert config["provider"]["cache_stopped_nodes"] is True
    nodes = {name: kind["node_config"] for name, kind in config["available_node_types"].items()}
    head = nodes.pop("head")
    assert head["DisableApiStop"] is head["DisableApiTermination"] is True
    assert {each["Ebs"]["DeleteOnTermination"] for node in nodes.values() for each in node["BlockDeviceMappings"]} == {
        False
    }


def test_the_edge_hosts_are_among_the_workers() -> None:
    config = load("cluster.yaml")
    found = re.search(r"--edge (\S+)", config["worker_start_ray_commands"][0])
    assert found is not None
    assert set(found.group(1).split(",")) < set(config["provider"]["worker_ips"])


def test_cloud_node_types_declare_host_roles() -> None:
    types = load("docs/cluster-aws.yaml")["available_node_types"]
    sequencers = [node_type for name, node_type in types.items() if name.startswith("sequencer")]
    assert [node_type["resources"] for node_type in sequencers] == [{"sequencer": 1}] * 3
    assert sum(node_type["min_workers"] for node_type in sequencers) == 5
    # Ray fills the first subnet of a node type
    places = [node_type["node_config"]["SubnetIds"] for node_type in sequencers]
    assert len({subnet for [subnet] in places}) == 3
    assert max(node_type["min_workers"] for node_type in sequencers) < 3, "no zone may hold a majority of the groups"
    assert types["edge"]["resources"] == {"edge": 1}
    assert types["head"]["resources"] == {}


def kuberay_groups() -> dict[str, Any]:
    """Return the pod groups of the KubeRay RayCluster, by name."""
    spec = load("docs/kuberay.yaml")["spec"]
    return {"head": spec["headGroupSpec"], **{group["groupName"]: group for group in spec["workerGroupSpecs"]}}


@pytest.mark.parametrize("name", ["head", "sequencer", "edge"])
def test_kuberay_settings_match_flashblocks_ray_start(name: str) -> None:
    from flashblocks.actors.hosts.ray_options import RayOptions, ray_start_command, ray_start_environment

    group = kuberay_groups()[name]
    head = name == "head"
    options = RayOptions(address="192.0.2.7", head=head, head_address="" if head else "192.0.2.1")
    expected = dict(
        word.removeprefix("--").split("=", 1) for word in ray_start_command(options, "ray")[2:] if "=" in word
    )
    for set_by_operator in ("address", "node-ip-address"):
        expected.pop(set_by_operator, None)
    configured = dict(group["rayStartParams"])
    resources = json.loads(json.loads(configured.pop("resources", '"{}"')))
    assert configured == {key: value for key, value in expected.items() if key != "resources"}
    assert (
        resources == {"head": {}, "sequencer": {name: 1}, "edge": {name: 1, "edge_hosts": group.get("replicas")}}[name]
    )
    (container,) = group["template"]["spec"]["containers"]
    found = {each["name"]: each["value"] for each in container["env"]}
    wanted = ray_start_environment(options)
    drain_s = float(found.pop("RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S"))
    assert drain_s < group["template"]["spec"]["terminationGracePeriodSeconds"] / 2
    site_directory = found.pop("PYTHONPATH").partition("site-packages")[2]
    assert wanted.pop("PYTHONPATH").split(":")[0].endswith(site_directory)
    wanted |= {"RAY_USE_TLS": "1", **dict.fromkeys(TLS_FILE_VARIABLES, "/run/tls/ray.pem")}
    assert found == {key: value for key, value in wanted.items() if key != "RAY_AUTH_MODE"}


@pytest.mark.parametrize("name", ["head", "sequencer", "edge"])
def test_kuberay_pods_get_a_certificate_for_the_heads_service(name: str, tmp_path, monkeypatch) -> None:
    """The names are those of KubeRay 1.7's `SetContainerTokenAuthEnvVars` and `GenerateFQDNServiceName`."""
    cluster = load("docs/kuberay.yaml")["metadata"]["name"]
    pod = kuberay_groups()[name]["template"]["spec"]
    issuer = pod["initContainers"][0]
    (mount,) = issuer["volumeMounts"]
    assert mount in pod["containers"][0]["volumeMounts"]
    assert {"name": mount["name"], "emptyDir": {"medium": "Memory"}} in pod["volumes"]
    assert {variable["name"]: variable["valueFrom"] for variable in issuer["env"]} == {
        "RAY_AUTH_TOKEN": {"secretKeyRef": {"name": cluster, "key": "auth_token"}},
        "NAMESPACE": {"fieldRef": {"fieldPath": "metadata.namespace"}},
    }
    monkeypatch.setenv("RAY_AUTH_TOKEN", "ab" * 32)
    words = [word.replace("$(NAMESPACE)", "chains") for word in issuer["command"][1:]]
    assert main([word.replace(mount["mountPath"], str(tmp_path)) for word in words]) == 0
    certificate = x509.load_pem_x509_certificate((tmp_path / "ray.pem").read_bytes())
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert x509.DNSName(f"{cluster}-head-svc.chains.svc.cluster.local") in names


def test_kuberay_pods_use_host_network_and_persist_data() -> None:
    config = load("docs/kuberay.yaml")
    assert config["spec"]["rayVersion"] == version("ray")
    assert config["spec"]["authOptions"] == {"mode": "token"}
    groups = kuberay_groups()
    assert [groups[name]["replicas"] for name in ("sequencer", "edge")] == [5, 2]
    for name, group in groups.items():
        pod = group["template"]["spec"]
        assert pod["hostNetwork"] is True
        (apart,) = pod["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
        assert apart["labelSelector"]["matchLabels"].items() <= group["template"]["metadata"]["labels"].items()
        mounts = pod["containers"][0].get("volumeMounts", [])
        assert [mount["mountPath"] for mount in mounts[1:]] == ([] if name == "head" else ["/var/lib/flashblocks"])


def test_kuberay_image_is_the_newest_release() -> None:
    release = re.search(r"^## (\d\S+)", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)[1]
    images = {group["template"]["spec"]["containers"][0]["image"] for group in kuberay_groups().values()}
    assert images == {f"registry.example/flashblocks:{release}"}


def test_kuberay_drain_leaves_more_than_a_quorum() -> None:
    _, budget, *_ = yaml.safe_load_all((ROOT / "docs/kuberay.yaml").read_text())
    groups = kuberay_groups()
    selector = budget["spec"]["selector"]["matchLabels"].items()
    selected = [name for name, group in groups.items() if selector <= group["template"]["metadata"]["labels"].items()]
    assert selected == ["sequencer"]
    assert budget["spec"]["minAvailable"] == groups["sequencer"]["replicas"] - 1
    conductor = next(each for each in cluster_spec().plan() if each.component == "conductor")
    (container,) = groups["sequencer"]["template"]["spec"]["containers"]
    assert conductor.addresses.rpc.endswith(f":{container['readinessProbe']['httpGet']['port']}")


@pytest.mark.release
def test_kuberay_sequencer_is_ready_only_while_it_follows_the_chain() -> None:
    probe = kuberay_groups()["sequencer"]["template"]["spec"]["containers"][0]["readinessProbe"]
    with DefaultScenario() as s:
        group = s.followers[0]

        def becomes_ready() -> bool:
            for _ in range(probe["successThreshold"]):
                with s.clock.as_running_loop():
                    if s.conductor(group)._probes().response_to(probe["httpGet"]["path"])[0] != 200:
                        return False
                s.wait(probe["periodSeconds"])
            return True

        s.act("kill", group, component="op-node")
        s.wait(1.0)
        assert s.conductor(group).raft.leader() and not becomes_ready()
        s.isolate(group)
        s.act("kill", group)
        s.act("start", group)
        s.act("start", group, component="op-node")
        s.wait(1.0)
        assert not becomes_ready()
        s.reconnect()
        s.wait(5.0)
        assert becomes_ready()


def test_kuberay_names_rays_metrics_port() -> None:
    for group in kuberay_groups().values():
        (container,) = group["template"]["spec"]["containers"]
        port = int(group["rayStartParams"]["metrics-export-port"])
        assert {"name": "metrics", "containerPort": port} in container["ports"]
