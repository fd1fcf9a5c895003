"""A second cluster from one workstation, and the runbooks for a second machine and a leaked token."""

import re

import pytest
from web3 import HTTPProvider, Web3

from tests.clients.first_transaction import first_transactions
from tests.docs.pages import ROOT, examples
from tests.hosts import operator_steps as steps
from tests.hosts.capture import Capture
from tests.hosts.deployment import (
    CLUSTER_FILE,
    DATA_DIRECTORY,
    EDGE,
    HEAD,
    NAME,
    OPERATOR,
    SEQUENCERS,
    Deployment,
)
from tests.hosts.machine import HOME
from tests.hosts.machines import Machines

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1800)]

SEQUENCER = SEQUENCERS[0]
SECOND_OPERATOR = "operator-2"
SECOND_HEAD = "head-2"
RAY_STATUS = "RAY_AUTH_MODE=token ray status"  # these hosts skip the setup, which exports that
OTHER = f"{HOME}/other/cluster.yaml"


def read_commands(page: str, first: str, count: int) -> list[str]:
    lines = [example.text for example in examples(ROOT / "docs" / page)]
    return lines[next(place for place, line in enumerate(lines) if first in line) :][:count]


@pytest.mark.parametrize("is_written", [True, False], ids=["the file of ray config", "the file of a clone"])
def test_second_cluster_second_machine_and_leaked_token(is_written: bool) -> None:
    with Machines((OPERATOR, SECOND_OPERATOR, HEAD, SEQUENCER, EDGE, SECOND_HEAD)) as machines:
        site = Deployment(machines, [SEQUENCER])
        operator = machines[OPERATOR]

        def run(line: str, name: str = OPERATOR) -> None:
            line = line.replace("--detach", f"--detach --name {NAME}").replace("/var/lib/flashblocks", DATA_DIRECTORY)
            site.run_as_operator("sh", "-c", line, operator=name)

        def read_tokens(*names: str) -> set[str]:
            return {machines[name].file(steps.TOKEN).read_text() for name in names or (HEAD, *site.workers)}

        launcher = operator.file(f"{HOME}/cluster.yaml") if is_written else CLUSTER_FILE
        operator.run("flashblocks", "ray", "config" if is_written else "token")
        site.copy_sources(launcher=launcher)
        run("ray up -y cluster.yaml")
        site.up("--wait", "300", "--groups", "1")
        (first_token,) = read_tokens()

        operator.run("sh", "-c", "mkdir other && cd other && flashblocks ray config")
        text = operator.file(OTHER).read_text().replace("192.0.2.10", machines.address(SECOND_HEAD))
        text = re.sub(r"worker_ips:.*\n(    - .*\n)+", "worker_ips: []\n", text)
        operator.file(OTHER).write_text(re.sub(r"(?m)^setup_commands:\n.*", "setup_commands: []", text))
        run(f"ray up -y {OTHER}")
        (other_token,) = read_tokens(SECOND_HEAD)
        assert other_token != first_token
        for _ in range(2):
            run(f"ray exec cluster.yaml 'test $(hostname) = {HEAD} && {RAY_STATUS}'")
            run(f"ray exec {OTHER} 'test $(hostname) = {SECOND_HEAD} && {RAY_STATUS}'")

        site.copy_sources(SECOND_OPERATOR, launcher=launcher)
        with steps.no_restarts(site):
            for line in read_commands("how-to/deploy.md", "flashblocks ray token", 2):
                run(line, SECOND_OPERATOR)
            site.await_nodes()
        assert read_tokens() == {first_token}
        for name in (SECOND_OPERATOR, OPERATOR):
            run("ray exec cluster.yaml 'flashblocks status'", name)

        eth = Web3(HTTPProvider(site.endpoints["rpc"]["http"])).eth
        sealed = eth.get_block("latest")
        capture = Capture(machines)
        for line in read_commands("runbooks/maintenance.md", "--stop-ray", 6):
            run(line)
        assert "rotate-secrets" in line
        capture.add_secrets(SEQUENCER, DATA_DIRECTORY)
        (new_token,) = read_tokens()
        assert new_token not in (first_token, other_token)
        assert eth.get_block(sealed["number"])["hash"] == sealed["hash"]
        assert first_transactions(site.endpoints["rpc"]["http"], count=3, key=site.keys[0])["transfers"] == 3
        assert capture.exposed_secrets() == set()
        run(f"ray exec {OTHER} '{RAY_STATUS}'")
        assert read_tokens(SECOND_HEAD) == {other_token}

        run("ray up -y cluster.yaml", SECOND_OPERATOR)  # whose own token is of no use
        steps.wait_until_whole(site)
        assert read_tokens(HEAD) == {new_token}
