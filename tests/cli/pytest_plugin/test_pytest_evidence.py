"""What a user's pytest run prints and keeps when a chaos test fails, or when its fault never acted."""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from junitparser import JUnitXml, Properties

from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, find_jaeger
from flashblocks.cli.main import main
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.tracing import names
from flashblocks.tracing.reader import read_files

ROOT = Path(__file__).parents[3]
SCRIPTED_FIXTURE = """
import contextlib, functools, math, shutil, tempfile
from pathlib import Path

import pytest

from flashblocks.chaos import recorder
from flashblocks.chaos.checking import fault_durations
from flashblocks.chaos.observers import OBSERVERS
from flashblocks.cli.pytest_plugin import evidence as pytest_evidence
from flashblocks.tracing import cluster_variables
from tests.chaos.scripted_cluster import scripted_chain
from tests.support.endpoints import write_endpoints

fault_durations.EFFECTIVE_MS_MIN = math.inf
cluster_variables.EXPORT_S = pytest_evidence.FAILOVER_S_MAX = 0
pytest_evidence.KEPT_TESTS_MAX = 6
recorder.wait_for_backlog = functools.partial(recorder.wait_for_backlog, stall_s=0)


@contextlib.contextmanager
def connect():
    with tempfile.TemporaryDirectory() as data, pytest.MonkeyPatch.context() as patch:
        Path(data, "logs").mkdir()
        Path(data, "logs", "conductor-0.jsonl").write_text("{}")
        groups = [{"name": "sequencer-0", "actors": {"conductor": {}, "builder": {}, "fallback-el": {}}}]
        accounts = [{"address": "0x", "private_key": "0x"}]
        path = write_endpoints(Path(data, "endpoints.json"), groups=groups, accounts=accounts, data_dir=data)
        with scripted_chain(path, patch, OBSERVERS) as chain:
            yield chain


@pytest.fixture(scope="session")
def shared():
    with connect() as chain:
        yield chain
"""
SCRIPTED_TESTS = """
import time
from pathlib import Path

import pytest

from conftest import connect
from tests.chaos.scripted_cluster import NotedFault
from tests.tracing.tracer_harness import write_failover


def fail_over(chain, epoch):
    write_failover(Path(chain.endpoints["data_dir"]), epoch, time.time() - 0.5)  # it ends now


@pytest.fixture
def breaks_in_setup(shared):
    fail_over(shared, 8)
    raise RuntimeError("setup")


@pytest.fixture
def checks_in_teardown(shared):
    with shared.checked(gap_ms_max=0.001) as report:
        yield
    assert report.passed


def test_brief_in_checked(shared):
    with shared.checked() as report:
        shared.inject(NotedFault())
    assert report.result.verdict == "inconclusive"


def test_brief_alone(shared):
    shared.inject(NotedFault()).lift()


@pytest.mark.xfail
def test_expected(shared):
    assert False


def test_without_a_chain():
    assert False


def test_after(shared):
    with shared.checked(gap_ms_max=0.001) as report:
        fail_over(shared, 2)
    assert report.passed


def test_inside(shared):
    with shared.checked():
        fail_over(shared, 4)
        raise RuntimeError("my app broke")


def test_outside(shared):
    fail_over(shared, 6)
    assert False


def test_setup(breaks_in_setup):
    pass


def test_teardown(checks_in_teardown):
    pass


def test_own_cluster():
    with connect() as chain, chain.checked() as report:
        fail_over(chain, 10)
    assert not report.passed


def test_one_too_many(shared):
    assert False
"""
LATE_FAILOVER = """
import time
from pathlib import Path

import pytest

from conftest import connect
from tests.tracing.tracer_harness import write_failover


def test_fail():
    with connect() as chain:

        async def take_over(timeout_s):
            write_failover(Path(chain.endpoints["data_dir"]), 2, time.time() - 0.5)

        chain.target.wait_for_established_leader = take_over
        with pytest.raises(ValueError):
            pass
"""
JUNIT_TESTS = """
import time

import pytest

from flashblocks.chaos.history import SendFailed, TransactionSent


def check(chain, **limits):
    with chain.checked(**limits) as report:
        now = time.time()
        report.history += [TransactionSent(now, "0x01", now), SendFailed(now, "0x01", "refused")]
    return report


@pytest.fixture
def breaks_in_teardown():
    yield
    raise RuntimeError("teardown")


def test_passes(shared):
    assert check(shared).passed


def test_second_block_fails(shared):
    reports = [check(shared), check(shared, failed_share_max=0.5)]
    assert all(each.passed for each in reports)


def test_fails_twice(shared, breaks_in_teardown):
    with shared.checked():
        raise RuntimeError("my app printed \\x1b[0m")


@pytest.mark.xfail(strict=True)
def test_passes_unexpectedly(shared):
    check(shared)


def test_without_a_chain():
    assert False
"""
REAL_TESTS = """
import ray


def test_hang(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.hang(flashblocks.groups(), seconds=1)
    assert report.passed


def test_edge(flashblocks):
    with flashblocks.checked() as report:
        flashblocks.kill(["proxy-0", "ingress-0"])
    assert report.passed and flashblocks.actor("proxy-0")


def test_pause(flashblocks):
    with flashblocks.checked(gap_ms_max=1) as report:
        ray.kill(flashblocks.leader().actor("conductor"))
    assert report.passed
"""


def run_pytest(directory: Path, *options: str) -> tuple[str, dict[str, str]]:
    """Return the last line, and the plugin's text for each test."""
    (directory / "temporary files").mkdir()
    (directory / "pytest.ini").write_text("[pytest]")
    variables = {"TMPDIR": str(directory / "temporary files"), "PYTHONPATH": str(ROOT), "COLUMNS": "80"}
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    command = [sys.executable, "-m", "pytest", "-q", "-rN", "--disable-plugin-autoload", "-p", "flashblocks", *options]
    done = subprocess.run(
        command, cwd=directory, env=inherited | variables, capture_output=True, text=True, check=False
    )
    print(done.stdout, done.stderr, file=sys.stderr)
    _, *parts = re.split(r"(?m)^_+ test_app.py::(\w+).* _+\n", done.stdout.partition("= flashblocks =")[2])
    return done.stdout.splitlines()[-1], dict(zip(parts[::2], parts[1::2], strict=True))


def commands_in(text: str) -> list[list[str]]:
    """Return the arguments of each command, whose program a shell must find."""
    commands = [shlex.split(line) for line in re.findall(r"(?m)^  (.*flashblocks'? trace .* --open.*)$", text)]
    assert all(shutil.which(program) for program, *_ in commands)
    return [arguments for _, *arguments in commands]


@pytest.mark.parametrize(
    "options",
    [
        pytest.param([], marks=pytest.mark.extended, id="one process"),
        pytest.param(["-p", "xdist", "-n", "1"], marks=pytest.mark.release, id="xdist"),
    ],
)
def test_each_kind_of_failure_keeps_its_own_evidence(options, tmp_path, capsys):
    (tmp_path / "conftest.py").write_text(SCRIPTED_FIXTURE)
    (tmp_path / "test_app.py").write_text(SCRIPTED_TESTS)
    last_line, texts = run_pytest(tmp_path, "-W", "error", *options)
    assert last_line.startswith("6 failed, 3 passed, 1 xfailed, 2 errors")
    assert texts.keys().isdisjoint({"test_expected", "test_without_a_chain"})
    for name in ("test_brief_in_checked", "test_brief_alone"):
        assert re.fullmatch(r"warning: noted was lifted after \d+ ms, before it could act; .*\n", texts[name])
    for name in ("test_after", "test_teardown"):
        assert texts[name].startswith("FAIL: ") and "\n  violation: outage: no flashblock for" in texts[name]
    assert "my app broke" in texts["test_inside"]
    assert "no files were kept, because 6 failed tests have kept theirs" in texts["test_one_too_many"]

    epochs = {"test_after": 2, "test_inside": 4, "test_outside": 6, "test_setup": 8, "test_own_cluster": 10}
    for name, epoch in epochs.items():
        ((*command, _),) = commands_in(texts[name])
        assert main([*command, "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["spans"][0]["attributes"][names.EPOCH] == epoch
        kept = Path(command[-1])
        assert (kept / "logs" / "conductor-0.jsonl").exists()
        assert (kept / "report.html").exists() == texts[name].startswith(("PASS", "FAIL"))
    (only,) = (tmp_path / "temporary files").iterdir()
    assert len([path for path in only.glob("**/test_*-flashblocks[0-9]") if not path.is_symlink()]) == 6


@pytest.mark.extended
@pytest.mark.parametrize("options", [[], ["-p", "xdist", "-n", "1"]], ids=["one process", "xdist"])
def test_junit_file_has_the_figures_the_reports_and_the_evidence(options, tmp_path):
    (tmp_path / "conftest.py").write_text(SCRIPTED_FIXTURE)
    (tmp_path / "test_app.py").write_text(JUNIT_TESTS)
    last_line, _ = run_pytest(tmp_path, "-W", "error", "--junitxml", "junit.xml", *options)
    assert last_line.startswith("4 failed, 1 passed, 1 error in")
    (suite,) = JUnitXml.fromfile(str(tmp_path / "junit.xml"))
    passed, second, *twice, unexpected, unrelated = suite

    def properties(case):
        return {each.name.removeprefix("flashblocks."): each.value for each in case.child(Properties) or ()}

    figures = properties(passed)
    assert (figures["checked-1.verdict"], figures["checked-1.failed_share"]) == ("pass", "1.0")
    assert float(figures["checked-1.wait_ms_max"]) > 0 and float(figures["checked-1.unavailable_s"]) >= 0
    assert figures["checked-1.report"].startswith("PASS: ") and "\ntime without service" in figures["checked-1.report"]
    assert figures.keys().isdisjoint({"evidence", "checked-1.wait_ms_p99"})
    assert [properties(second)[f"checked-{number}.verdict"] for number in (1, 2)] == ["pass", "fail"]
    assert "\n  violation: failed_share_max: " in second.result[0].text
    assert len(twice) == 2 and not properties(unrelated)
    for case in (second, *twice, unexpected):
        evidence, report = (properties(case)[name] for name in ("evidence", "checked-1.report"))
        assert Path(evidence, "report.html").exists() and Path(evidence, "checked-1.history.jsonl").exists()
        assert evidence in case.result[0].text and report in case.result[0].text


@pytest.mark.extended
def test_pytests_own_failure_waits_for_the_failover_in_progress(tmp_path):
    (tmp_path / "conftest.py").write_text(SCRIPTED_FIXTURE)
    (tmp_path / "test_app.py").write_text(LATE_FAILOVER)
    assert "to open the failover to epoch 2" in run_pytest(tmp_path)[1]["test_fail"]


@pytest.mark.release
@pytest.mark.parametrize(
    ("options", "last", "said"),
    [
        (["-k", "brief"], "2 passed", "warning"),
        (["-k", "test_after", "-o", "tmp_path_retention_policy=none"], "1 failed", "no files were kept"),
        (["-k", "test_after", "-p", "no:tmpdir"], "1 failed", "no files were kept"),
    ],
)
def test_nothing_is_left_if_the_tests_pass_or_pytest_keeps_no_files(options, last, said, tmp_path):
    (tmp_path / "conftest.py").write_text(SCRIPTED_FIXTURE)
    (tmp_path / "test_app.py").write_text(SCRIPTED_TESTS)
    last_line, texts = run_pytest(tmp_path, *options)
    assert last_line.startswith(last) and texts and all(said in text for text in texts.values())
    assert not list((tmp_path / "temporary files").iterdir())


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.timeout(600)
def test_a_failed_test_leads_to_its_failover_in_jaeger(tmp_path, monkeypatch):
    try:
        find_jaeger(JAEGER)
    except JaegerError:
        pytest.skip("no jaeger on the PATH")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "test_app.py").write_text(REAL_TESTS)
    last_line, texts = run_pytest(tmp_path)
    assert last_line.startswith("1 failed, 2 passed")
    assert "longest silence" in texts["test_pause"] and "200 ms" in texts["test_pause"]
    shutil.rmtree(tmp_path / "cache")

    command = commands_in(texts["test_pause"])[0]
    program = Path(sys.executable).with_name("flashblocks")
    with subprocess.Popen([program, *command], stdout=subprocess.PIPE, text=True) as viewer:
        try:
            link = next(line for line in viewer.stdout if line.startswith("in Jaeger: ")).split()[-1]
            url, _, trace_id = link.partition("/trace/")
            assert trace_id == command[1]
            kept = [span for span in read_files(Path(command[3])) if span.trace_id == trace_id]
            assert sorted(span.name for span in Jaeger(url).by_id(trace_id)) == sorted(span.name for span in kept)
            assert Jaeger(url).find_root_candidates(names.BLOCK, "", "")
        finally:
            viewer.send_signal(signal.SIGINT)
    assert viewer.returncode == 0
