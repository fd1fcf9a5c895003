"""`ray up` deploys an installed wheel with the file of `flashblocks ray config`, on a machine without a checkout."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.clients.first_transaction import first_transactions
from tests.hosts import operator_steps as steps
from tests.hosts.deployment import EDGE, HEAD, INSTALL_S_MAX, OPERATOR, SEQUENCERS, SOURCES, Deployment
from tests.hosts.machine import HOME, VENV, Machine
from tests.hosts.machines import Machines
from tests.waiting import wait_until
from tests.wheels import build_wheel, install_wheel, read_package

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(1800)]

ENVIRONMENT = f"{HOME}/my tools"
LAUNCHER = f"{HOME}/launcher.yaml"


def find_package(host: Machine, module: str) -> Path | None:
    """Return the package's directory on a host, once that has finished installing a release with this module."""
    packages = host.file(VENV).glob("lib/python*/site-packages/flashblocks")
    found = next((each for each in packages if (each / module).exists()), None)
    return found if host.file(f"{VENV}/tree").exists() else None


def test_hosts_get_the_installation_then_its_upgrade_and_then_a_checkout(tmp_path: Path) -> None:
    with Machines((OPERATOR, HEAD, SEQUENCERS[0], EDGE)) as machines:
        site = Deployment(machines, SEQUENCERS[:1], installs=True)
        operator = machines[OPERATOR]
        wheel = build_wheel(tmp_path)
        package = install_wheel(wheel, operator.file(ENVIRONMENT))
        wheel.unlink()

        def deploy(module: str) -> None:
            (package / module).touch()
            operator.run("env", "--chdir=/tmp", "ray", "up", "-y", LAUNCHER, timeout_s=INSTALL_S_MAX)
            for name in (HEAD, *site.workers):
                installed = wait_until(partial(find_package, machines[name], module), name, wait_s_max=INSTALL_S_MAX)
                assert read_package(installed) == read_package(package)
            site.await_nodes()

        for verb in ("config", "token"):
            operator.run(f"{ENVIRONMENT}/bin/python", "-m", "flashblocks.cli.main", "ray", verb)
        site.copy_sources(launcher=operator.file(f"{HOME}/cluster.yaml"))  # for the addresses and the SSH key
        operator.file(f"{SOURCES}/cluster.yaml").rename(operator.file(LAUNCHER))
        shutil.rmtree(operator.file(SOURCES))
        deploy("only_in_the_first_release.py")
        site.up("--groups", "1")
        assert first_transactions(site.endpoints["rpc"]["http"], count=3)["transfers"] == 3

        (package / "only_in_the_first_release.py").unlink()
        with steps.no_restarts(site):
            deploy("raft/only_in_the_second_release.py")

        site.copy_sources()
        steps.install_tree(site, "checkout", 1)
