"""The verdicts of `audit` and `load` on a chain that misbehaves, and what they leave behind when they are stopped."""

import json
import os
import signal
import subprocess
import sys

import pytest

from flashblocks.chaos.audit import collector, drill
from flashblocks.chaos.checking import evaluation
from flashblocks.chaos.clients import load
from flashblocks.cli.main import main
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.chaos.foreign_chain import foreign_chain
from tests.support.ports import CLOSED_ADDRESS
from tests.support.waiting import WAIT_S_MAX, wait_until

pytestmark = pytest.mark.extended
SECRET = "hunter2hunter2"


@pytest.fixture(autouse=True)
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "key").write_text(TEST_ACCOUNTS[0].private_key.hex())
    monkeypatch.setattr(drill, "STEADY_S", 0.5)
    monkeypatch.setattr(drill, "JITTER_S_MAX", 0.0)
    return tmp_path


@pytest.fixture
def impatient(monkeypatch):
    """Shorten the waits for something that never happens."""
    monkeypatch.setattr(collector, "STALL_S_MAX", 1.0)
    monkeypatch.setattr(load, "SETTLE_S_MAX", 2.0)
    for module in (drill, evaluation):
        monkeypatch.setattr(module, "INCLUSION_DEADLINE_S", 1.0)


def start(*arguments, **options):
    """Start the command in its own process group, as a shell does."""
    command = [sys.executable, "-m", "flashblocks.cli.main", *arguments]
    defaults = ["env", "--default-signal"] if sys.platform == "linux" else []  # the tests may run under nohup
    options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **options}
    return subprocess.Popen([*defaults, *command], text=True, process_group=0, **options)


def audit_until(chain, age, *options):
    """Run a plain audit until the chain has this age, stop it with SIGTERM, and return its status and figures."""
    with start("audit", *chain.options, "--json", "--report", "report.html", *options) as audit:
        wait_until(lambda: chain.age >= age and (chain.is_silent or chain.age < chain.halts_at))
        chain.wait_until_received()  # the run covers only what the audit has read when it is stopped
        audit.terminate()
        stdout, stderr = audit.communicate(timeout=WAIT_S_MAX)
    figures = json.loads(stdout.splitlines()[-1])
    assert figures["honoured"] + figures["broken"] + figures["unchecked"] == figures["preconfirmations"], stderr
    return audit.returncode, figures


@pytest.mark.parametrize(
    ("changes", "status", "text"),
    [
        ({"disconnects_at": 2}, 0, "no violations"),
        ({"loses_at": 4}, 1, "is not in the sealed block"),
        ({"has_traffic": False}, 0, "No preconfirmation was checked"),
        ({"has_traffic": False, "halts_at": 6}, 2, "the chain has halted"),
        ({"halts_at": 6}, 2, "the chain has halted"),
        ({"node_stalls_at": 4}, 2, "no node served their sealed blocks"),
    ],
)
def test_audit_verdict_and_report(directory, changes, status, text):
    with foreign_chain(**changes) as chain:
        found, figures = audit_until(chain, 6)
    report = (directory / "report.html").read_text()
    assert (found, figures["verdict"]) == (status, ("pass", "fail", "inconclusive")[status]), figures
    assert text in report and ("no violations" in report) == (status == 0)
    assert (figures["disconnected_s"] > 0) <= ("disconnects_at" in changes) == (figures["connections"] == 2)


@pytest.mark.parametrize(("changes", "options"), [({}, ()), ({"loses_at": 2}, ("--json",))])
def test_audit_does_not_exit_0_if_nobody_reads_its_output(changes, options):
    reader, writer = os.pipe()
    os.close(reader)
    with (
        foreign_chain(**changes) as chain,
        start("audit", *chain.options, "--duration=1", *options, stdout=writer) as audit,
    ):
        os.close(writer)
        _, stderr = audit.communicate(timeout=WAIT_S_MAX)
    assert audit.returncode in (1, 2) and "Traceback" not in stderr


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    ("changes", "options", "status", "text"),
    [
        ({"forgets_at": 0}, "load --burst 3 --key-file key", 1, "3 accepted transactions are in no block"),
        ({"node_stalls_at": 1}, "load --burst 10 --key-file key", 2, "the node no longer serves its blocks"),
        ({"has_traffic": False}, "audit --fault true", 2, "no transaction was preconfirmed"),
    ],
)
def test_run_without_sealed_transactions_does_not_pass(capsys, changes, options, status, text):
    with foreign_chain(**changes) as chain:
        assert main([*options.split(), *chain.options]) == status
    assert text in capsys.readouterr().out


@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("change", ["forgets_at", "halts_at"])
def test_drill_does_not_pass_a_chain_that_stops_serving_after_the_fault(directory, capsys, monkeypatch, change):
    monkeypatch.setattr(drill, "OUTAGE_S_MAX", 2.0)
    with foreign_chain() as chain:

        def misbehave_after_the_fault():
            if (directory / "fault").exists():
                setattr(chain, change, 0)
                monkeypatch.setattr(drill, "STEADY_S_MAX", 2.0)

        chain.is_paused = misbehave_after_the_fault
        assert main(["audit", *chain.options, "--key-file", "key", "--fault", "touch fault"]) == 1
    assert {"forgets_at": "are in no block", "halts_at": "was not steady"}[change] in capsys.readouterr().out


def test_load_passes_a_correct_chain_and_counts_its_preconfirmations(capsys):
    with foreign_chain(has_traffic=False) as chain:
        assert main(["load", *chain.options, "--key-file", "key", "--burst", "5", "--json"]) == 0
    report = json.loads(capsys.readouterr().out)
    assert (report["verdict"], report["preconfirmations"], report["honoured"]) == ("pass", 5, 5)


@pytest.mark.parametrize("wrong", ["--rpc", "--stream"])
def test_no_fault_runs_and_no_secret_is_shown_if_a_url_does_not_answer(directory, capsys, monkeypatch, wrong):
    monkeypatch.setattr(drill, "ANSWER_S_MAX", 1.0 if wrong == "--rpc" else 5.0)
    url = f"{'http' if wrong == '--rpc' else 'ws'}://user:{SECRET}@{CLOSED_ADDRESS}/v2/{SECRET}?key={SECRET}"
    with foreign_chain() as chain:
        assert main(["audit", *chain.options, wrong, url, "--fault", "touch fault"]) == 2
        stdout, stderr = capsys.readouterr()
        assert stderr.splitlines()[-1].startswith(f"flashblocks audit: {wrong}: ") and not stdout
        monkeypatch.setattr(collector, "STALL_S_MAX", 0.1)
        assert main(["audit", *chain.options, wrong, url, "--duration", "0.5", "--report", "report.html"]) == 2
        assert main(["load", *chain.options, wrong, url, "--key-file", "key", "--burst", "1"]) == 2
    assert not (directory / "fault").exists()
    assert SECRET not in stderr + "".join(capsys.readouterr()) + (directory / "report.html").read_text()


RECOVER = "echo recovering; touch recovering; until [ -e proceed ]; do sleep 0.05; done; echo done; rm fault"


@pytest.mark.parametrize("stops", ["SIGINT SIGINT", "SIGTERM SIGTERM", "SIGHUP SIGTERM", "pipe SIGINT"])
def test_recover_completes_however_the_drill_is_stopped(directory, stops):
    """The first stop comes while the fault is in effect, and the second while `--recover` runs."""
    first, second = stops.split()
    with (
        foreign_chain(is_paused=(directory / "fault").exists) as chain,
        start("audit", *chain.options, "--fault=touch fault", "--recover", RECOVER, stderr=subprocess.STDOUT) as audit,
    ):
        wait_until((directory / "fault").exists)
        if first == "pipe":  # Ctrl-C also ends the `tee` that reads the output
            audit.stdout.close()
        os.killpg(audit.pid, getattr(signal, first, signal.SIGINT))
        wait_until((directory / "recovering").exists)
        os.killpg(audit.pid, getattr(signal, second))
        (directory / "proceed").touch()
        assert audit.wait(WAIT_S_MAX) == 130
    assert not (directory / "fault").exists()


def test_last_line_says_that_the_fault_remains(capsys):
    with foreign_chain() as chain:
        assert main(["audit", *chain.options, "--fault", "true", "--recover", "exit 3"]) == 2
    assert capsys.readouterr().err.endswith("the fault remains, because the --recover command exited with status 3\n")
