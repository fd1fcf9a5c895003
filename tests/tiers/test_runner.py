"""What a tier's run prints and returns, and how it continues after a hang, a crash or an interruption."""

import textwrap

import pytest

from tests.tiers.sample_project import create_project, run_module

pytestmark = pytest.mark.extended

SERIAL = "pytestmark = [pytest.mark.cluster, pytest.mark.release]\n"
RECORDED = """
@pytest.fixture(autouse=True)
def record(request):
    with open("build/started", "a") as file:
        print(request.node.name, os.environ["TEST_SEED"], file=file)
"""
INTERRUPTED = """
def test_passes(): pass
def test_fails(): assert 1 == 2
def test_interrupted():
    if not os.path.exists("build/interrupted"):
        os.mkdir("build/interrupted")
        os.killpg(0, signal.{})
        while True: time.sleep(0.01)  # faulthandler's new thread may take the signal, which then interrupts no sleep
def test_last(): pass
"""


def run(directory, *words):
    return run_module(directory, "runner", *(words or ("release", "cluster")))


def take_started(directory):
    """Return the tests that have started since the last call, with their seeds."""
    text = (directory / "build/started").read_text()
    (directory / "build/started").unlink()
    return dict(line.split() for line in text.splitlines())


def create_serial_project(directory, tests):
    create_project(directory, test_sample=SERIAL + RECORDED + textwrap.dedent(tests))


def test_suites_end_with_one_summary_even_if_a_worker_crashes(tmp_path):
    tests = """
    def test_crashes(): os._exit(1)
    def test_fails(): assert 1 == 2
    def test_skips(): pytest.skip("no browser")
    @pytest.mark.xfail(strict=True)
    def test_known_fault(): assert False
    @pytest.fixture
    def leak():
        yield
        pytest.fail("a leak")
    def test_leaks(leak): pass
    @pytest.mark.cluster
    def test_seeds_are_fixed(): assert os.environ["TEST_SEED"] == os.environ["PYTHONHASHSEED"] == "0"
    """
    create_project(tmp_path, test_sample=tests)
    status, output = run(tmp_path, "quick")
    assert status == 1
    assert "SKIPPED tests/test_sample.py::test_skips - no browser" in output
    assert "FAILED tests/test_sample.py::test_fails - assert 1 == 2" in output
    assert "FAILED tests/test_sample.py::test_leaks - Failed: a leak" in output
    assert "= 3 failed, 1 passed, 1 skipped, 1 xfailed in " in output.splitlines()[-1]


def test_skip_fails_a_strict_run_unless_ci_cannot_install_what_is_missing(tmp_path):
    tests = """
    def test_skips(): pytest.skip("no browser")
    def test_upstream(): pytest.skip("no op-geth on the PATH")
    """
    create_serial_project(tmp_path, tests)
    assert run(tmp_path)[0] == 0
    status, output = run(tmp_path, "release", "cluster", "--fail-on-skip")
    assert status == 1
    assert "SKIPPED tests/test_sample.py::test_upstream - no op-geth on the PATH" in output
    assert "FAILED tests/test_sample.py::test_skips - skipped: no browser" in output


@pytest.mark.release
def test_strict_run_that_skips_every_test_fails(tmp_path):
    create_serial_project(tmp_path, 'def test_upstream(): pytest.skip("no op-geth on the PATH")')
    status, output = run(tmp_path, "release", "cluster", "--fail-on-skip")
    assert status == 1
    assert "FAILED cluster - every test was skipped" in output


@pytest.mark.parametrize("tests", ["", "import missing_module"])
def test_suite_that_runs_no_test_fails(tmp_path, tests):
    create_serial_project(tmp_path, tests)
    status, output = run(tmp_path)
    assert status == 1
    assert "FAILED cluster - pytest exited with status" in output


@pytest.mark.parametrize(("name", "status"), [("SIGINT", 130), ("SIGKILL", -9)])
def test_interrupted_run_resumes_with_its_seed_and_its_failures(tmp_path, name, status):
    create_serial_project(tmp_path, INTERRUPTED.format(name))
    assert run(tmp_path)[0] == status
    (seed,) = set(take_started(tmp_path).values())
    assert seed != "0"
    status, output = run(tmp_path)
    assert take_started(tmp_path) == {"test_interrupted": seed, "test_last": seed}
    assert status == 1
    assert "= 1 failed, 3 passed in " in output


def test_run_starts_again_after_an_edit_and_after_its_end(tmp_path):
    create_serial_project(tmp_path, INTERRUPTED.format("SIGINT"))
    run(tmp_path, "release", "cluster", "--seed", "0")
    assert set(take_started(tmp_path).values()) == {"0"}
    (tmp_path / "source.py").touch()
    for _ in range(2):
        run(tmp_path)
        started = take_started(tmp_path)
        assert len(started) == 4
        assert "0" not in started.values()


def test_hung_tests_fail_with_their_logs_and_the_run_continues(tmp_path):
    tests = """
    soon = pytest.mark.timeout(3, func_only=True)
    @pytest.fixture
    def actor(tmp_path):
        (tmp_path / "logs").mkdir()
        with open(tmp_path / "logs/conductor-0.jsonl", "w") as log:
            print("elected", "no leader", file=log, flush=True)
            command = ["ray::Conductor", "-c", "read line"]
            with subprocess.Popen(command, executable="bash", stdin=subprocess.PIPE, stdout=log) as process:
                yield process
    @soon
    def test_waits(actor):
        try:
            time.sleep(600)
        finally:
            actor.communicate()
    @soon
    async def test_task_spins():
        async def spin():
            while True: pass
        await asyncio.gather(spin(), return_exceptions=True)
    @pytest.mark.timeout(0.1, func_only=True)
    def test_is_not_interruptible(deaf): time.sleep(600)
    @pytest.fixture
    def deaf(): signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM])
    def test_last(): pass
    """
    create_serial_project(tmp_path, tests)
    status, output = run(tmp_path)
    assert status == 1
    assert "test_waits - tests.tiers.timeouts.Timeout: the test has not ended after 3 s" in output
    assert "elected no leader" in (tmp_path / "build/test-results/cluster.jsonl").read_text()
    assert "in test_is_not_interruptible" in output, "its stack"
    assert "= 3 failed, 1 passed in " in output
