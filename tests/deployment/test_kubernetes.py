"""docs/kuberay.yaml on Kubernetes' own API server, scheduler and controllers, and its pods in the Dockerfile's image.

The KubeRay operator does not run. The tests make the pods from the file's templates, as the operator does.

Kubernetes 1.34 runs with the file's budgets and its Service, but without a kubelet or kube-proxy. A head pod and one
worker pod run a chain in Linux namespaces, with the file's `ray start` parameters but without Redis. No test validates
the RayCluster: after changing it, validate it strictly against the CRDs of KubeRay 1.5.1 and 1.7.0, which it passes.
"""

import shlex
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from tests.cli.cluster_files import ROOT, yaml
from tests.deployment.control_plane import WAIT_S_MAX, ControlPlane, running_control_plane
from tests.deployment.images import Container, Image
from tests.support.waiting import wait_until
from tests.system.namespaces import MACHINE_ADDRESS, NEIGHBOUR_ADDRESS, Namespace, machine_and_neighbour

pytestmark = [pytest.mark.cluster, pytest.mark.release, pytest.mark.timeout(1800)]

RAY_CLUSTER, *OTHER_OBJECTS = yaml.safe_load_all((ROOT / "docs/kuberay.yaml").read_text())
WORKER_GROUPS = {group["groupName"]: group for group in RAY_CLUSTER["spec"]["workerGroupSpecs"]}
HEAD_GROUP = RAY_CLUSTER["spec"]["headGroupSpec"]
WORKERS = {f"{role}-{index}": role for role, group in WORKER_GROUPS.items() for index in range(group["replicas"])}
ADDRESSES = {name: f"192.0.2.{10 + index}" for index, name in enumerate(WORKERS)}
DATA_DIR = "/var/lib/flashblocks"
HEAD_SERVICE = "flashblocks-head-svc.default.svc.cluster.local"


def pod(name: str, template: dict[str, Any]) -> dict[str, Any]:
    return {"apiVersion": "v1", "kind": "Pod", **template, "metadata": {**template["metadata"], "name": name}}


def node(name: str, cpus: int, **labels: str) -> dict[str, Any]:
    metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, **labels}}
    capacity = {"cpu": str(cpus), "memory": f"{4 * cpus}Gi", "pods": "10"}
    return {"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": {"capacity": capacity}}


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with running_control_plane(tmp_path_factory.mktemp("kubernetes")) as plane:
        plane.create(*OTHER_OBJECTS, *(node(f"{name}-node", 8, flashblocks=role) for name, role in WORKERS.items()))
        plane.create(node("small", 2))  # the scheduler prefers a larger one
        yield plane


@pytest.fixture
def plane(control_plane: ControlPlane) -> Iterator[ControlPlane]:
    yield control_plane
    control_plane.kubectl("delete", "pods", "--all", "--force", "--grace-period=0")


def schedule(plane: ControlPlane, head: dict[str, Any]) -> dict[str, str | None]:
    """Create the head and then the workers. Return each pod's node, or None if it stays pending."""

    def decided() -> dict[str, str | None]:
        pods = plane.get("pods")
        is_decided = all(each["status"].get("conditions") for each in pods.values())
        return {name: each["spec"].get("nodeName") for name, each in pods.items()} if is_decided else {}

    plane.create(pod("head", head))
    wait_until(decided, "the head is scheduled", wait_s_max=WAIT_S_MAX)
    plane.create(*(pod(name, WORKER_GROUPS[role]["template"]) for name, role in WORKERS.items()))
    return wait_until(decided, "the workers are scheduled", wait_s_max=WAIT_S_MAX)


def test_every_pod_gets_a_node_of_its_role(plane: ControlPlane) -> None:
    nodes = schedule(plane, HEAD_GROUP["template"])
    assert nodes.pop("head") == "small"
    assert set(nodes.values()) == {f"{name}-node" for name in WORKERS}
    assert all(nodes[name].startswith(role) for name, role in WORKERS.items())


def test_head_without_its_node_affinity_keeps_a_worker_pending(plane: ControlPlane) -> None:
    template = HEAD_GROUP["template"]
    nodes = schedule(plane, {**template, "spec": {**template["spec"], "affinity": {}}})
    assert list(nodes.values()).count(None) == 1


def test_drains_and_the_service_follow_the_pods_readiness(plane: ControlPlane) -> None:
    schedule(plane, HEAD_GROUP["template"])
    ready: set[str] = set()

    def set_ready(names: set[str]) -> None:
        for name in ready ^ names:
            plane.set_ready(name, ADDRESSES[name], name in names)
        ready.symmetric_difference_update(ready ^ names)

        def counted() -> list[int]:
            return [
                plane.get("pdb")[f"flashblocks-{each}"]["status"]["currentHealthy"] for each in ("sequencers", "edge")
            ]

        counts = [sum(WORKERS[name] == role for name in names) for role in ("sequencer", "edge")]
        wait_until(lambda: counted() == counts, "the budgets count the pods")
        edges = {ADDRESSES[name] for name in names if WORKERS[name] == "edge"}
        wait_until(lambda: served() == edges, "the Service has the ready edge pods")

    def served() -> set[str]:
        endpoints = [each for found in plane.get("endpointslices").values() for each in found["endpoints"] or ()]
        return {each["addresses"][0] for each in endpoints if each["conditions"]["ready"]}

    set_ready(set(WORKERS))
    assert all(map(plane.can_evict, ("head", "sequencer-0", "edge-0")))
    set_ready(set(WORKERS) - {"sequencer-1", "edge-1"})
    assert not any(map(plane.can_evict, ("sequencer-0", "edge-0")))
    set_ready(set())  # as after `flashblocks down`
    assert all(map(plane.can_evict, ("sequencer-0", "edge-0")))


def start_pod(
    pods: ExitStack, image: Image, network: Namespace, name: str, group: dict[str, Any], data: Path | None = None
) -> Container:
    """Run a pod's init containers, and then `ray start` in the way of KubeRay 1.7, but without Redis."""
    spec = group["template"]["spec"]
    volumes = {} if data is None else {DATA_DIR: data}
    volumes["/run/tls"] = Path(pods.enter_context(TemporaryDirectory()))
    volumes["/run/tls"].chmod(0o777)  # as an emptyDir
    token = {"RAY_AUTH_TOKEN": "ab" * 32}
    for each in spec["initContainers"]:
        user = {"user": str(each["securityContext"]["runAsUser"])} if "securityContext" in each else {}
        words = [word.replace("$(NAMESPACE)", "default") for word in each["command"]]
        with image.start(network, words, volumes=volumes, variables=token, **user) as container:
            assert container.engine.wait() == 0, container.output()
    address = "127.0.0.1:6379" if group is HEAD_GROUP else f"{HEAD_SERVICE}:6379"
    options = [f"--{key}={value}" for key, value in group["rayStartParams"].items()]
    command = ["ray start --block", "--head" if group is HEAD_GROUP else f"--address={address}", *options]
    variables = {each["name"]: each["value"] for each in spec["containers"][0]["env"]}
    variables |= {"RAY_ADDRESS": address, "RAY_AUTH_MODE": "token", **token}
    hosts = {"head": MACHINE_ADDRESS, HEAD_SERVICE: MACHINE_ADDRESS, "worker": NEIGHBOUR_ADDRESS}
    words = ["/bin/bash", "-c", "--", f"ulimit -n 65536; {' '.join(command)}"]
    container = pods.enter_context(
        image.start(network, words, hostname=name, hosts=hosts, variables=variables, volumes=volumes)
    )
    container.wait_for_output("Ray runtime started")
    container.run("test", "-d", variables["PYTHONPATH"])
    return container


def passes_probe(network: Namespace, role: str) -> bool:
    probe = WORKER_GROUPS[role]["template"]["spec"]["containers"][0]["readinessProbe"]["httpGet"]
    url = f"http://{NEIGHBOUR_ADDRESS}:{probe['port']}{probe['path']}"
    return network.run("curl", "--noproxy", "*", "-so", "/dev/null", "-w", "%{http_code}", url, check=False) == "200"


def test_head_pod_operates_a_chain_that_a_worker_pod_started(image: Image, tmp_path: Path) -> None:
    """The one worker has the edge components too."""
    group = WORKER_GROUPS["sequencer"]
    data = tmp_path / "data"
    data.mkdir(0o755)  # as the kubelet creates it
    up = shlex.split(f"flashblocks up --address auto --detach --groups 1 --proxies 1 --data-dir {DATA_DIR}")
    with machine_and_neighbour() as (head_node, worker_node), ExitStack() as pods:
        head_node.run("ip", "route", "delete", "default")
        head = start_pod(pods, image, head_node, "head", HEAD_GROUP)
        worker = start_pod(pods, image, worker_node, "worker", group, data)
        assert "flashblocks up --name default --address auto" in head.execute("flashblocks", "status").stderr
        assert not any(passes_probe(head_node, role) for role in WORKER_GROUPS)

        worker.run(*up)
        wait_until(lambda: all(passes_probe(head_node, role) for role in WORKER_GROUPS), "the probes pass")
        assert "sequencer-0" in head.run("flashblocks", "status")
        assert "sequencer-0 leads" in head.run("flashblocks", "leader", "show")
        assert "op_conductor_epoch" in head.run("flashblocks", "metrics")
        assert "actors stopped" in head.run("flashblocks", "down")
        assert "docker exec" not in head.run(*up)

        signalled_at = time.monotonic()
        worker.stop()
        assert time.monotonic() - signalled_at < group["template"]["spec"]["terminationGracePeriodSeconds"]
