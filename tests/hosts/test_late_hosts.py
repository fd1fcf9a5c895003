"""Hosts that join after the first start are named by `status` and `up`, whose commands then use them."""

import json
import shutil
import subprocess

import pytest
from web3 import HTTPProvider, Web3

from tests.clients.first_transaction import first_transactions
from tests.hosts import operator_steps as steps
from tests.hosts.deployment import DATA_DIRECTORY, EDGE, HEAD, NAME, SEQUENCERS, UP_S_MAX, Deployment
from tests.hosts.machine import HOME
from tests.hosts.machines import Machines
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(900)]

FIRST, *LATE = SEQUENCERS[:3]
TOKEN = f"{HOME}/.ray/auth_token"


def start_ray(machines: Machines, name: str) -> None:
    """Start Ray on a host by hand, from a directory that is deleted afterwards."""
    role = "--head" if name == HEAD else f"--head-address {machines.address(HEAD)} --edge {machines.address(EDGE)}"
    if name != HEAD:
        machines[name].file(TOKEN).parent.mkdir(exist_ok=True)
        shutil.copy(machines[HEAD].file(TOKEN), machines[name].file(TOKEN))
    start = f"RAY_AUTH_TOKEN_PATH=../.ray/auth_token flashblocks ray start {role}"
    machines[name].run("sh", "-c", f"mkdir ~/gone && cd ~/gone && {start} && rmdir ~/gone", timeout_s=UP_S_MAX)


def test_commands_in_the_warning_move_the_groups_to_the_late_hosts() -> None:
    with Machines((HEAD, FIRST, *LATE, EDGE)) as machines:
        site = Deployment(machines, SEQUENCERS[:3])
        first, *late = map(machines.address, SEQUENCERS[:3])

        def run(line: str) -> subprocess.CompletedProcess[str]:
            return machines[HEAD].run("sh", "-c", f"cd $(mktemp -d) && rmdir $PWD && {line}", timeout_s=UP_S_MAX)

        def up(options: str) -> str:
            line = f"flashblocks up --address auto --name {NAME} --detach --data-dir {DATA_DIRECTORY} {options}"
            done = run(line)
            return " ".join((done.stdout + done.stderr).split())

        def warnings() -> list[str]:
            return steps.wait_until_whole(site)["warnings"]

        run("flashblocks ray token")
        for name in (HEAD, FIRST, EDGE):
            start_ray(machines, name)
        said = up("--groups 3 --proxies 1 --wait 1")
        assert "2 sequencer hosts did not join Ray within 1 s; `ray monitor" in said
        assert f"losing {first} alone would lose the quorum" in said
        assert warnings()[0].startswith(f"losing {first} alone would lose the quorum")
        eth = Web3(HTTPProvider(site.endpoints["rpc"]["http"])).eth
        sealed = eth.get_block("latest")

        for name in LATE:
            start_ray(machines, name)
        advice = wait_until(lambda: next((each for each in warnings() if ", ".join(late) in each), None))
        run(advice.rpartition("run: ")[2])
        status = json.loads(run(f"flashblocks status --name {NAME} --json").stdout)
        assert [group["actors"]["conductor"]["host"] for group in status["groups"]] == [first, *late]
        assert [each.partition(" would")[0] for each in warnings()] == [f"losing {machines.address(EDGE)}"] * 2

        run(f"flashblocks down --name {NAME}")
        assert "to join Ray" not in up("--wait 600")

        machines[FIRST].kill()
        assert first_transactions(site.endpoints["rpc"]["http"], count=3, key=site.keys[0])["transfers"] == 3
        assert eth.get_block(sealed["number"])["hash"] == sealed["hash"]
        assert steps.read_status(machines[HEAD])[1]["warnings"][0].startswith(f"losing {' or '.join(late)} alone")
