"""A cluster of 0.7.0 runs on without TLS, until the operator follows the advice of `status`."""

import asyncio
from pathlib import Path

import pytest
from web3 import HTTPProvider, Web3

from tests.clients.first_transaction import first_transactions
from tests.docs.pages import ROOT, examples
from tests.hosts import operator_steps as steps
from tests.hosts.capture import Capture
from tests.hosts.deployment import (
    DATA_DIRECTORY,
    EDGE,
    HEAD,
    NAME,
    OPERATOR,
    SEQUENCERS,
    SPARE,
    Deployment,
    download_packages,
)
from tests.hosts.machine import HOME
from tests.hosts.machines import Machines
from tests.support.installations import check_out_release

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(3000)]

SEQUENCER = SEQUENCERS[0]
RUNBOOK = ROOT / "docs/runbooks/maintenance.md"


def is_warned(site: Deployment) -> bool:
    return any("not encrypted" in warning for warning in steps.wait_until_whole(site)["warnings"])


def test_cluster_without_tls_is_upgraded_repaired_and_then_encrypted(tmp_path: Path) -> None:
    released = check_out_release("0.7.0", tmp_path)
    download_packages(released)
    with Machines((OPERATOR, HEAD, SEQUENCER, EDGE, SPARE)) as machines:
        site = Deployment(machines, [SEQUENCER], installs=True)
        capture = Capture(machines)

        def run(line: str) -> None:
            site.run_as_operator("sh", "-c", line)

        site.copy_sources(tree=released, launcher=released / "cluster.yaml")
        run("flashblocks ray token && ray up -y cluster.yaml")
        site.await_nodes()
        site.up("--groups", "3")
        capture.add_secrets(SEQUENCER, DATA_DIRECTORY)
        assert capture.exposed_secrets() == {"auth_token", "jwt.hex", "raft-password"}

        site.copy_sources(launcher=released / "cluster.yaml")
        with steps.no_restarts(site):
            run("ray up -y cluster.yaml")
        run("ray exec cluster.yaml 'flashblocks rollout && ray status'")
        assert is_warned(site)

        machines[SEQUENCER].kill()
        steps.boot(site, machines[SEQUENCER])
        steps.wait_until_whole(site)

        machines[EDGE].kill()
        site.replace_address(machines.address(EDGE), machines.address(SPARE))
        asyncio.run(steps.wait_for_ray(machines[SPARE]))
        site.edge = SPARE
        run(f"ray exec cluster.yaml 'flashblocks replace-host {machines.address(EDGE)} {machines.address(SPARE)}'")
        assert is_warned(site)
        eth = Web3(HTTPProvider(site.endpoints["rpc"]["http"])).eth
        sealed = eth.get_block("latest")

        capture = Capture(machines)
        old_token = machines[HEAD].file(f"{HOME}/.ray/auth_token").read_text()
        lines = [example.text for example in examples(RUNBOOK)]
        first = next(place for place, line in enumerate(lines) if "--stop-ray" in line)
        for line in lines[first : first + 6]:
            run(line.replace("--detach", f"--detach --name {NAME}").replace("/var/lib/flashblocks", DATA_DIRECTORY))
        capture.add_secrets(SEQUENCER, DATA_DIRECTORY)
        assert "rotate-secrets" in line
        assert not is_warned(site)
        assert machines[SEQUENCER].file(f"{HOME}/.ray/auth_token").read_text() != old_token
        assert eth.get_block(sealed["number"])["hash"] == sealed["hash"]
        assert first_transactions(site.endpoints["rpc"]["http"], count=3)["transfers"] == 3
        run("ray exec cluster.yaml 'ray status'")
        assert capture.exposed_secrets() == set()
