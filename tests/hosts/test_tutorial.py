"""Runs the tutorial's commands as printed, from a wheel, on hosts behind the documented firewall."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from tests.clients.first_transaction import first_transactions
from tests.docs.pages import ROOT, code_blocks, examples
from tests.hosts import operator_steps as steps
from tests.hosts.capture import Capture
from tests.hosts.deployment import (
    EDGE,
    HEAD,
    INSTALL_S_MAX,
    OPERATOR,
    SEQUENCERS,
    SOURCES,
    Deployment,
    ray_processes,
)
from tests.hosts.firewall import close_undocumented_ports
from tests.hosts.machine import HOME, VENV
from tests.hosts.machines import Machines
from tests.hosts.sockets import exposed_sockets
from tests.support.waiting import wait_until
from tests.support.wheels import build_wheel, read_package

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(3600)]

PAGE = ROOT / "docs/tutorials/many-hosts.md"
ENVIRONMENT = f"{HOME}/my tools"
DIRECTORY = f"{HOME}/work"
DATA_DIRECTORY = "/var/lib/flashblocks"
OLD_MODULE, NEW_MODULE = "only_in_the_first_release.py", "only_in_the_second_release.py"


class Reader:
    """Types the page's commands on the operator's host, which has only the wheels and an empty environment."""

    def __init__(self, machines: Machines) -> None:
        self.host = machines[OPERATOR]
        self.remaining = [each.text for each in examples(PAGE) if not each.is_python]
        self.host.run(sys.executable, "-m", "venv", ENVIRONMENT)

    def run_through(self, text: str) -> str:
        """Run the commands up to the next one that contains *text*, and return that one's output."""
        while True:
            # The workers' installation takes as long as this machine needs for six of them.
            line = re.sub(r"--wait \d+", f"--wait {INSTALL_S_MAX:.0f}", self.remaining.pop(0))
            started = time.monotonic()
            done = self.host.run(*self._in_shell(line), timeout_s=2 * INSTALL_S_MAX)
            print(f"$ {line}  ({time.monotonic() - started:.0f} s)\n{done.stdout}{done.stderr}")
            if text in line:
                return done.stdout

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Keep the shell of the next command open."""
        command = self.host.wrap_command(*self._in_shell(self.remaining.pop(0)))
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as shell:
            try:
                yield
            finally:
                shell.communicate(b"exit\n", timeout=INSTALL_S_MAX)

    def ask_jaeger(self, url: str) -> list:
        done = self.host.run("curl", "--silent", "--fail", url, check=False)
        return json.loads(done.stdout or "{}").get("data") or []

    def _in_shell(self, line: str) -> tuple[str, ...]:
        return "bash", "-c", f". '{ENVIRONMENT}/bin/activate' && cd {DIRECTORY} && {line}"


def enter_addresses(site: Deployment) -> None:
    operator = site.machines[OPERATOR]
    launcher = operator.file(f"{DIRECTORY}/cluster.yaml")
    site.copy_sources(launcher=launcher)  # also for the SSH key
    operator.file(f"{SOURCES}/cluster.yaml").replace(launcher)
    shutil.rmtree(operator.file(SOURCES))


def check_installations(site: Deployment, module: str) -> None:
    """Check that each host has exactly the operator's package, and that this is the release with *module*."""
    (ours,) = site.machines[OPERATOR].file(ENVIRONMENT).glob("lib/python*/site-packages/flashblocks")
    assert [path.name for path in ours.glob("only_in_*")] == [module]
    for name in (HEAD, *site.workers):
        (theirs,) = site.machines[name].file(VENV).glob("lib/python*/site-packages/flashblocks")
        assert read_package(theirs) == read_package(ours), name


def test_the_tutorial_deploys_tests_traces_upgrades_and_stops(tmp_path: Path) -> None:
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip("no jaeger on the PATH")
    with Machines((OPERATOR, HEAD, *SEQUENCERS, EDGE)) as machines:
        site = Deployment(machines, installs=True)
        head = machines[HEAD]
        close_undocumented_ports(machines, SEQUENCERS)
        for machine in machines:  # a host's root file system is read-only
            machine.run("sh", "-c", "mount -t tmpfs tmpfs /var/lib && install -d -m 700 /var/lib/flashblocks")
        directory = machines[OPERATOR].file(DIRECTORY)
        (directory / "new").mkdir(parents=True)
        shutil.move(build_wheel(tmp_path, version="90.0.0", module=OLD_MODULE), directory)
        shutil.move(build_wheel(tmp_path, version="91.0.0", module=NEW_MODULE), directory / "new")
        reader = Reader(machines)
        capture = Capture(machines)

        reader.run_through("ray config")
        enter_addresses(site)
        url = f"http://{machines.address(EDGE)}:8545"
        assert url in reader.run_through("flashblocks up")
        check_installations(site, OLD_MODULE)
        assert head.file(f"{VENV}/bin/pytest").exists()
        epoch = steps.read_status(head)[1]["leader"]["epoch"]

        (directory / "test_failover.py").write_text(*code_blocks(PAGE, "python"))
        report = reader.run_through("pytest")
        assert "PASS" in report and "all kept" in report and "not observed" not in report
        assert all(machines.address(name) in report for name in site.workers)
        code, status = steps.read_status(head)
        assert code == 0 and status["leader"]["epoch"] > epoch

        ((jaeger, trace),) = set(re.findall(r"(http://[\d.]+:16686)/trace/(\w+)", reader.run_through("trace")))
        assert not reader.ask_jaeger(f"{jaeger}/api/services")
        assert 16686 not in {port for _, port in exposed_sockets(head)}
        with reader.attached():
            (failover,) = wait_until(lambda: reader.ask_jaeger(f"{jaeger}/api/traces/{trace}"), "the link opens")
            assert any(span["operationName"].startswith("failover detect") for span in failover["spans"])
            blocks = json.dumps(reader.ask_jaeger(f"{jaeger}/api/traces?service=rpc-node&limit=10"))
            assert all(name in blocks for name in SEQUENCERS), "the groups are named like their hosts"

        before = site.actor_processes()
        with steps.no_restarts(site):
            reader.run_through("ray up")
        reader.run_through("rollout")
        check_installations(site, NEW_MODULE)
        assert all(not set(pids) & set(before[name]) for name, pids in site.actor_processes().items())
        assert re.findall(r"version (\S+) ", reader.run_through("status")) == ["91.0.0"]
        assert first_transactions(url, count=3, key=steps.read_first_key(head))["transfers"] == 3

        assert capture.accepted_tokens(HEAD, SEQUENCERS, EDGE) == []
        capture.add_secrets(SEQUENCERS[0], DATA_DIRECTORY)
        head.run("flashblocks", "rotate-secrets", timeout_s=INSTALL_S_MAX)
        capture.add_secrets(SEQUENCERS[0], DATA_DIRECTORY)
        assert capture.accepted_tokens(HEAD, SEQUENCERS, EDGE) == []

        reader.run_through("down")
        assert capture.exposed_secrets() == set()
        assert capture.plain_tokens() == set()
        assert not reader.remaining
        for name in (HEAD, *site.workers):
            wait_until(lambda name=name: not ray_processes(machines[name]), f"Ray has stopped on {name}")
            assert {port for _, port in exposed_sockets(machines[name])} == {22}
