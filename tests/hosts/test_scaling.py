"""Scaling a multi-host cluster: a host is released and used again, and the size survives `down` and `up`."""

import json

import pytest

from tests.clients.first_transaction import first_transactions
from tests.hosts.deployment import HEAD, NAME, Deployment, run_files

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

SCALE_S_MAX = 400.0


def scale(deployment: Deployment, groups: int, proxies: int) -> None:
    words = ("flashblocks", "scale", "--name", NAME, "--address", "auto", "--json")
    done = deployment.machines[HEAD].run(*words, f"--groups={groups}", f"--proxies={proxies}", timeout_s=SCALE_S_MAX)
    assert json.loads(done.stdout)["groups"] == groups


def conductors(deployment: Deployment, key: str) -> list:
    return [group["actors"]["conductor"][key] for group in deployment.endpoints["groups"]]


def test_cluster_releases_a_host_keeps_its_size_and_grows_again(deployment: Deployment) -> None:
    hosts = conductors(deployment, "host")
    proxies = len(deployment.endpoints["proxies"])
    released = deployment.host_of(f"sequencer-{len(hosts) - 1}")
    scale(deployment, len(hosts) - 1, proxies + 1)
    assert not run_files(released)

    deployment.down()
    deployment.up()
    assert (conductors(deployment, "host"), len(deployment.endpoints["proxies"])) == (hosts[:-1], proxies + 1)

    pids = conductors(deployment, "pid")
    scale(deployment, len(hosts), proxies)
    assert conductors(deployment, "host") == hosts
    assert conductors(deployment, "pid")[:-1] == pids
    transfer = ("flashblocks", "leader", "transfer", "--name", NAME, "--to", f"sequencer-{len(hosts) - 1}")
    released.run(*transfer)
    assert first_transactions(deployment.endpoints["rpc"]["http"], count=5, key=deployment.keys[0])["transfers"] == 5
