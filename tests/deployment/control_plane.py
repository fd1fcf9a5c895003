"""Kubernetes' API server, scheduler and controllers, in a network namespace without a route.

There is no kubelet, so nodes are plain objects, no pod runs, and a test says which pods are ready.
"""

import json
import secrets
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.deployment.programs import find_program
from tests.support.waiting import wait_until
from tests.system.namespaces import Namespace, loopback_only

WAIT_S_MAX = 300.0
COMMANDS = (
    "etcd --data-dir={directory}/etcd --unsafe-no-fsync",
    "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --bind-address=127.0.0.1 --advertise-address=192.0.2.1 "
    "--endpoint-reconciler-type=none --service-cluster-ip-range=198.51.100.0/24 --cert-dir={directory} "
    "--token-auth-file={directory}/tokens --service-account-issuer=tests --service-account-key-file={directory}/key "
    "--service-account-signing-key-file={directory}/key "
    "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",
)
CLIENT_COMMANDS = (
    "kube-scheduler --kubeconfig={directory}/config --leader-elect=false --secure-port=0",
    "kube-controller-manager --kubeconfig={directory}/config --leader-elect=false --secure-port=0 "
    "--controllers=disruption,endpointslice",
)


class ControlPlane:
    def __init__(self, network: Namespace, directory: Path) -> None:
        kubectl = find_program("kubectl"), f"--kubeconfig={directory}/config", f"--cache-dir={directory}/cache"
        self._kubectl = network.command(*kubectl)

    def attempt(self, *words: str, body: object = None) -> subprocess.CompletedProcess[str]:
        """Run kubectl with `body` as its input."""
        command = [*self._kubectl, *words]
        return subprocess.run(command, input=json.dumps(body), capture_output=True, text=True, check=False)

    def kubectl(self, *words: str, body: object = None) -> str:
        done = self.attempt(*words, body=body)
        assert done.returncode == 0, f"{words}: {done.stderr}"
        return done.stdout

    def create(self, *objects: dict[str, Any]) -> None:
        """Create the objects in order. An unknown field is an error."""
        body = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("create", "--validate=strict", "--filename=-", body=body)

    def get(self, kind: str) -> dict[str, Any]:
        """Return all objects of a kind by name."""
        items = json.loads(self.kubectl("get", kind, "--output=json"))["items"]
        return {each["metadata"]["name"]: each for each in items}

    def set_ready(self, pod: str, address: str, is_ready: bool) -> None:
        """Report a running pod's status, as its kubelet would."""
        conditions = [{"type": "Ready", "status": str(is_ready)}]
        status = {"phase": "Running", "podIP": address, "podIPs": [{"ip": address}], "conditions": conditions}
        self.kubectl("patch", "pod", pod, "--subresource=status", "--patch", json.dumps({"status": status}))

    def can_evict(self, pod: str) -> bool:
        """Return whether the disruption budgets would let a drain evict a pod now."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        path = f"/api/v1/namespaces/default/pods/{pod}/eviction?dryRun=All"
        done = self.attempt("create", "--raw", path, "--filename=-", body=eviction)
        assert done.returncode == 0 or "disruption budget" in done.stderr, done.stderr
        return done.returncode == 0


def _write_credentials(directory: Path) -> None:
    token = secrets.token_hex(16)
    (directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
    encoding = serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    (directory / "key").write_bytes(ec.generate_private_key(ec.SECP256R1()).private_bytes(*encoding))
    config = {
        "clusters": [{"name": "t", "cluster": {"server": "https://127.0.0.1:6443", "insecure-skip-tls-verify": True}}],
        "users": [{"name": "t", "user": {"token": token}}],
        "contexts": [{"name": "t", "context": {"cluster": "t", "user": "t"}}],
        "current-context": "t",
    }
    (directory / "config").write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))


@contextmanager
def running_control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Yield an empty cluster, or skip the test. The programs' logs are in `directory`."""
    _write_credentials(directory)
    with loopback_only() as network, ExitStack() as processes:

        def start(command: str) -> None:
            name, *options = command.format(directory=directory).split()
            words = network.command(find_program(name), *options)
            with open(directory / f"{name}.log", "wb") as log:
                process = processes.enter_context(subprocess.Popen(words, stdout=log, stderr=log))
            processes.callback(process.kill)

        plane = ControlPlane(network, directory)
        for command in COMMANDS:
            start(command)
        wait_until(lambda: not plane.attempt("get", "namespace", "default").returncode, "API", wait_s_max=WAIT_S_MAX)
        for command in CLIENT_COMMANDS:
            start(command)
        yield plane
