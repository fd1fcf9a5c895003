"""The runbooks for a halt and for an override work from the head, whose calls need the cluster's secret."""

import json
import re
import shlex

import pytest

from tests.docs.pages import ROOT
from tests.hosts.deployment import HEAD, NAME, Deployment
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(900)]

WAIT_S_MAX = 120.0
HALTED = 3


def run(deployment: Deployment, command: str, *, check: bool = True):
    return deployment.machines[HEAD].run(*shlex.split(command), "--name", NAME, check=check)


def printed_calls(runbook: str) -> list[str]:
    return re.findall(r"flashblocks call \w+[^`#\n]*", (ROOT / "docs" / "runbooks" / runbook).read_text())


def status(deployment: Deployment) -> dict:
    return json.loads(run(deployment, "flashblocks status --json", check=False).stdout)


def wait_until_healthy(deployment: Deployment) -> None:
    def is_healthy() -> bool:
        return run(deployment, "flashblocks status", check=False).returncode == 0

    wait_until(is_healthy, "the cluster is healthy", wait_s_max=WAIT_S_MAX)


@pytest.mark.extended
def test_a_halted_chain_resumes_with_the_command_that_status_prints(deployment: Deployment) -> None:
    pause, stop, resume, _ = printed_calls("halt.md")
    try:
        assert run(deployment, pause).stdout.count(": ok\n") == len(deployment.endpoints["groups"])
        run(deployment, stop)
        wait_until(lambda: run(deployment, "flashblocks status", check=False).returncode == HALTED, "the chain halts")
        shown = run(deployment, "flashblocks status", check=False)
        assert f"\n  {resume} --name {NAME}\n" in shown.stdout + shown.stderr
    finally:
        run(deployment, resume)
    wait_until_healthy(deployment)


@pytest.mark.release
def test_one_group_leads_alone_until_the_quorum_returns(deployment: Deployment) -> None:
    wait_until_healthy(deployment)
    before = status(deployment)
    leader = before["leader"]["group"]
    calls = (each.replace("sequencer-0", leader) for each in printed_calls("run-without-a-quorum.md"))
    pause, override, resume_one, resume_all, end_override, _ = calls

    def conductor() -> dict:
        (group,) = (each for each in status(deployment)["groups"] if each["name"] == leader)
        return group["actors"]["conductor"]["status"]

    def signal_others(name: str) -> None:
        for group in (each for each in before["groups"] if each["name"] != leader):
            deployment.host_of(group["name"]).run("kill", f"-{name}", str(group["actors"]["conductor"]["pid"]))

    run(deployment, pause)
    signal_others("STOP")
    try:
        assert (
            run(deployment, "flashblocks call conductor_overrideLeader true --on conductor", check=False).returncode
            == 2
        )
        wait_until(lambda: conductor()["role"] != "leader", "the quorum is lost", wait_s_max=WAIT_S_MAX)
        run(deployment, override)
        run(deployment, resume_one)
        first = conductor()["number"]
        wait_until(lambda: conductor()["number"] > first + 1, "the group seals alone", wait_s_max=WAIT_S_MAX)
        assert conductor()["role"] == "overridden"
    finally:
        signal_others("CONT")
    wait_until(lambda: conductor()["role"] == "leader", "the override ends", wait_s_max=WAIT_S_MAX)
    run(deployment, resume_all)
    run(deployment, end_override)
    wait_until_healthy(deployment)
    assert conductor()["number"] > first + 1
