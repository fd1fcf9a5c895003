"""Every command of the reference runs on the head of a cluster on hosts."""

import re
import shutil
import signal
import subprocess
import time
from typing import NamedTuple

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from tests.docs.pages import ROOT
from tests.hosts import operator_steps as steps
from tests.hosts.deployment import EDGE, HEAD, NAME, SEQUENCERS, SPARE, Deployment, deployed
from tests.hosts.machine import HOME

REFERENCE = ROOT / "docs/reference/commands.md"
SEQUENCER = SEQUENCERS[0]
PREVIOUS_BLOCK = "$(($(flashblocks call eth_blockNumber --on rpc-0 | grep -o '0x[0-9a-f]*') - 1))"
RESTORED = f"{HOME}/restored"


class Step(NamedTuple):
    """A shell line after `flashblocks`, and a pattern of its output. $EDGE and $SPARE are those hosts' addresses."""

    line: str
    output: str
    host: str = HEAD
    status: int = 0
    is_interrupted: bool = False
    waits_until_whole: bool = True


STEPS = (
    Step("status", "sequencer-2"),
    Step("leader show", r"sequencer-\d"),
    Step("leader transfer", r"sequencer-\d"),
    Step("leader kill", r"sequencer-\d"),
    Step("incident --save stories", "epoch claim"),
    Step("trace last-failover", "failover pause"),
    Step("load --tps 2 --duration 2", "of 4 scheduled"),
    Step("watch --count 2", r"\d"),
    Step("metrics", "flashblocks_scrape_up"),
    Step("audit --stream ws://$EDGE:8550/ws --rpc http://$EDGE:8545 --duration 5", "block"),
    Step("call conductor_leader --on conductor", "true"),
    Step("drop all", "no matching pending transaction", status=1),
    Step("env", "RAY_AUTH_MODE"),
    Step("genesis", '"chainId"'),
    Step(f"replay {ROOT}/tests/execution/op_sepolia/block-26207960.json.gz", "26207960"),
    Step(f"run page --endpoints-path /tmp/flashblocks-0/{NAME}/endpoints.json", "serving", is_interrupted=True),
    Step("jaeger install", "Jaeger is installed"),
    Step("jaeger demo", "Ctrl-C stops", is_interrupted=True),
    Step("drill list", "kill-conductor"),
    Step(f"drill run kill-op-node --tps 2 --name {NAME} --report drill", "PASS"),
    Step("drill report drill", "kill-op-node +pass"),
    Step(f"drill kill-leader --count 1 --tps 2 --name {NAME}", "PASS"),
    Step(f"drill hang-leader --count 1 --tps 2 --name {NAME}", "PASS"),
    Step(f"drill transfer-leader --count 1 --tps 2 --name {NAME}", "PASS"),
    Step(f"drill soak --count 2 --tps 2 --name {NAME}", "PASS"),
    Step("drill simulate --seed 1", "seed 1"),
    Step("ray config", "wrote cluster.yaml"),
    Step("ray token cluster.yaml", "exists"),
    Step("ray credentials node.pem", "wrote node.pem"),
    Step("ray ports", "GCS"),
    Step("ray restart", "Ray is running"),
    Step("rotate-secrets", "rotated"),
    Step("scale --proxies 2", "scaled"),
    Step("rollout", "restarted sequencer"),
    Step(f"rewind {PREVIOUS_BLOCK} --reason test --yes", "rewound"),
    Step("backup backup", "block"),
    Step("ray start --head-address $HEAD --edge $SPARE", "Ray is running", SPARE),
    Step("ray stop", "stopped Ray", EDGE),
    Step("replace-host $EDGE $SPARE", "replaced", waits_until_whole=False),
    Step("down", "actors stopped"),
    Step(f"restore backup --address auto --data-dir {RESTORED}", RESTORED, waits_until_whole=False),
    Step(f"up --address auto --name {NAME} --detach --data-dir {RESTORED}", "8545", waits_until_whole=False),
)


def find_missing_commands(reference: str) -> list[str]:
    names = re.findall(r"(?m)^## flashblocks (.+)", reference)
    commands = [name for name in names if not any(other.startswith(f"{name} ") for other in names)]
    return [name for name in commands if not any(f"{step.line} ".startswith(f"{name} ") for step in STEPS)]


def test_every_command_of_the_reference_has_a_step() -> None:
    assert find_missing_commands(REFERENCE.read_text()) == []


def test_new_command_is_reported() -> None:
    added = "\n## flashblocks stat\n## flashblocks ray tokens\n"
    assert find_missing_commands(REFERENCE.read_text() + added) == ["stat", "ray tokens"]


def run(site: Deployment, step: Step) -> str:
    """Run a step, and return what is wrong with its result."""
    addresses = {name.upper(): site.machines.address(name) for name in (HEAD, EDGE, SPARE)}
    host = site.machines[step.host]
    command = host.wrap_command("bash", "-c", f"echo $$ >pid; exec flashblocks {step.line}", **addresses)
    started_at = time.monotonic()
    output = ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
        if step.is_interrupted:
            for line in process.stdout:
                output += line
                if re.search(step.output, line):
                    host.run("sh", "-c", f"kill -{signal.SIGINT.value} $(cat pid)")
                    break
        output += process.stdout.read()
    print(f"$ flashblocks {step.line}  ({time.monotonic() - started_at:.0f} s)\n{output[-1500:]}", flush=True)
    is_right = process.returncode == step.status and re.search(step.output, output) and "Traceback" not in output
    return "" if is_right else f"exit status {process.returncode}: {output[-1500:]}"


def give_token(site: Deployment) -> None:
    (token := site.machines[SPARE].file(steps.TOKEN)).parent.mkdir()
    shutil.copy(site.machines[HEAD].file(steps.TOKEN), token)


@pytest.mark.hosts
@pytest.mark.release
@pytest.mark.timeout(2400)
def test_every_command_works_on_the_head() -> None:
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip(f"no {JAEGER} on the PATH")
    with deployed("--groups", "3", "--proxies", "1", "--allow-faults", sequencers=[SEQUENCER]) as site:
        give_token(site)
        failures = {}
        for step in STEPS:
            if step.waits_until_whole:
                steps.wait_until_whole(site)
            if failure := run(site, step):
                failures[step.line] = failure
        assert not failures, failures


@pytest.mark.hosts
@pytest.mark.release
@pytest.mark.timeout(900)
@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the controller stays on the old host")
def test_status_shows_the_new_edge_host_while_the_replaced_one_runs() -> None:
    with deployed("--groups", "1", "--proxies", "1", sequencers=[SEQUENCER]) as site:
        give_token(site)
        head = site.machines[HEAD]
        old, new = map(site.machines.address, (EDGE, SPARE))
        site.machines[SPARE].run("flashblocks", "ray", "start", "--head-address", head.address, "--edge", new)
        head.run("flashblocks", "replace-host", old, new)
        assert f"http://{new}:8545" in head.run("flashblocks", "status", check=False).stdout
