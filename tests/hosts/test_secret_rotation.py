"""`flashblocks rotate-secrets` on multiple hosts, starting from a rotation that reached only one of them."""

import json
import sys
import time

import pytest

from flashblocks.actors.cluster.storage.stored_secrets import SECRET_NAMES, read_secrets, write_secrets
from tests.hosts.deployment import DATA_DIRECTORY, HEAD, NAME, RUN_DIRECTORY, SEQUENCERS, Deployment

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

CONTROLLER_S_MAX = 300.0
RESTART_CONTROLLER = """
import sys, ray
from flashblocks.actors.hosts import ray_cluster
with ray_cluster.connect("auto", sys.argv[1]):
    ray.kill(ray.get_actor("keeper"), no_restart=False)
"""


def test_restarted_controller_continues_a_rotation_on_every_host(deployment: Deployment) -> None:
    head = deployment.machines[HEAD]
    sequencers = [deployment.machines[name].file(DATA_DIRECTORY) for name in SEQUENCERS]
    old = read_secrets(sequencers[0])
    new = {name: digit * 64 for name, digit in zip(SECRET_NAMES, (b"a", b"b"), strict=True)}
    write_secrets(sequencers[0], old | {f"{name}.next": content for name, content in new.items()})
    head.run_in_shell(sys.executable, "-c", RESTART_CONTROLLER, NAME)
    deadline = time.monotonic() + CONTROLLER_S_MAX
    while "jwt.hex.next" not in read_secrets(sequencers[-1]):
        assert time.monotonic() < deadline, "the controller did not deliver the secrets"
        time.sleep(0.5)

    command = ("flashblocks", "rotate-secrets", "--address", "auto", "--name", NAME, "--json")
    while "try again" in (done := head.run(*command, check=False)).stderr:
        assert time.monotonic() < deadline, done.stderr
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["resumed"]
    assert [read_secrets(directory) for directory in sequencers] == [new] * len(sequencers)
    for directory in (deployment.machines[deployment.edge].file(DATA_DIRECTORY), head.file(RUN_DIRECTORY)):
        assert read_secrets(directory) == {"jwt.hex": new["jwt.hex"]}
    assert "leads now" in head.run("flashblocks", "leader", "transfer", "--name", NAME).stdout
