"""`flashblocks audit --fault` as a process, against sequencers that keep and lose their preconfirmations."""

import json
import signal
import subprocess
import sys

import pytest

from flashblocks.actors.component.processes import is_alive
from flashblocks.cli.main import main
from flashblocks.execution.accounts import TEST_ACCOUNTS
from tests.clients.rpc_stack import running_rpc_stack
from tests.support.waiting import wait_until

KEY = TEST_ACCOUNTS[0].private_key.hex()
RUN_S_MAX = 150


@pytest.fixture
def stack(tmp_path):
    with running_rpc_stack(tmp_path) as started:
        yield started


def start_audit(stack, directory, *options):
    (directory / "key").write_text(KEY)
    urls = "--stream", stack.sequencer.stream_url, "--rpc", stack.url
    command = [sys.executable, "-m", "flashblocks.cli.main", "audit", *urls, "--key-file", "key", *options]
    return subprocess.Popen(command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.extended
def test_passes_a_chain_that_keeps_its_preconfirmations(stack, tmp_path):
    commands = "--fault", "echo fault >> log", "--recover", "echo recover >> log"
    with start_audit(stack, tmp_path, *commands, "--count", "2", "--report", "out.html", "--json") as audit:
        stdout, stderr = audit.communicate(timeout=RUN_S_MAX)
    assert audit.returncode == 0, stdout + stderr
    result = json.loads(stdout)
    assert (result["kills"], result["broken_preconfirmations"]) == (2, []) and result["preconfirmations"] > 10
    assert (tmp_path / "log").read_text().split() == ["fault", "recover"] * 2
    report = (tmp_path / "out.html").read_text()
    assert "Timeline" in report and KEY not in report + stdout + stderr


@pytest.mark.extended
def test_fails_a_chain_that_seals_a_block_without_them(stack, tmp_path):
    sequencer = stack.sequencer
    seal = sequencer.seal

    async def seal_another_block_after_the_fault():
        if not (tmp_path / "fault").exists():
            return await seal()
        (tmp_path / "fault").unlink()
        await sequencer.import_sealed(sequencer.forge.seal(*sequencer.parent(), []))

    sequencer.seal = seal_another_block_after_the_fault
    with start_audit(stack, tmp_path, "--fault", "touch fault", "--report", "out.html") as audit:
        stdout, stderr = audit.communicate(timeout=RUN_S_MAX)
    assert audit.returncode == 1, stdout + stderr
    assert stdout.startswith("FAIL") and ": moved to block" in stdout
    assert "moved to block" in (tmp_path / "out.html").read_text()


@pytest.mark.extended
@pytest.mark.parametrize(("fault", "status"), [("touch fault; sleep 600", 130), ("touch fault; exit 7", 2)])
def test_recovers_after_ctrl_c_and_after_a_failed_command(stack, tmp_path, fault, status):
    with start_audit(stack, tmp_path, "--fault", fault, "--recover", "touch recovered") as audit:
        wait_until((tmp_path / "fault").exists)
        if status == 130:
            audit.send_signal(signal.SIGINT)
        _, stderr = audit.communicate(timeout=RUN_S_MAX)
    assert (audit.returncode, (tmp_path / "recovered").exists()) == (status, True), stderr
    assert "Traceback" not in stderr


@pytest.mark.extended
def test_ends_the_fault_command_and_recovers_after_sigkill(stack, tmp_path):
    fault = "trap 'echo ended >> log; exit' TERM; touch log; sleep 600 & wait"
    with start_audit(stack, tmp_path, "--fault", fault, "--recover", "echo recovered >> log") as audit:
        wait_until((tmp_path / "log").exists)
        audit.kill()
    wait_until(lambda: (tmp_path / "log").read_text().split() == ["ended", "recovered"])


def test_fault_command_does_not_start_if_the_audit_dies_before_it_could_end_it(tmp_path):
    script = "import os; from flashblocks.chaos.audit.commands import ShellCommand\n"
    script += "ShellCommand('touch started', print, lambda pid: (print(pid, flush=True), os._exit(0)))"
    pid = int(subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path))
    wait_until(lambda: not is_alive(pid))
    assert not (tmp_path / "started").exists()


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ("--recover true", "need --fault"),
        ("--fault true --tps 5", "--tps needs --key-file"),
        ("--fault true --duration 5", "use --count"),
        ("--key-file key", "limit what it spends"),
        ("--fault true --count 0", "at least 1"),
        ("--fault true --report /nonexistent/out.html", "does not exist"),
        ("--report /nonexistent/out.html", "does not exist"),
        ("--report /", "name a file"),
        ("--duration 0", "greater than 0"),
        ("--stream http://127.0.0.1:1", "--stream must be a ws://"),
        ("--rpc http://127.0.0.1:port", "--rpc must be an http://"),
    ],
)
def test_rejects_options_that_do_not_fit_together(options, text, capsys):
    assert main(["audit", "--stream", "ws://127.0.0.1:1", "--rpc", "http://127.0.0.1:1", *options.split()]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert text in line
