"""Nothing that a user's test does outlives it, however pytest ends."""

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from flashblocks.actors.cluster.reaper import descendants
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.processes import is_alive
from flashblocks.actors.local import firewall
from flashblocks.chaos.drill_cluster import choose_cluster
from flashblocks.chaos.faults.network import partition_skip_reason
from tests.chaos.faults.agents import find_holders
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]
PYTEST = [sys.executable, "-m", "pytest", "-q", "-rA", "--disable-plugin-autoload", "-p", "flashblocks"]
CAN_PARTITION = partition_skip_reason(None) is None
SCOPES = """
import pytest

from flashblocks.chaos.observers import OBSERVERS
from flashblocks.cli.pytest_plugin import evidence as pytest_evidence
from flashblocks.tracing import cluster_variables
from tests.chaos.scripted_cluster import NotedFault, scripted_chain
from tests.support.endpoints import write_endpoints

cluster_variables.EXPORT_S = pytest_evidence.FAILOVER_S_MAX = 0
faults = {}


def inject(chain, name):
    faults[name] = NotedFault()
    chain.inject(faults[name])


def in_effect():
    return {name for name, fault in faults.items() if fault.in_effect}


@pytest.fixture(scope="session")
def chain(tmp_path_factory):
    path = write_endpoints(tmp_path_factory.mktemp("chain") / "endpoints.json")
    with pytest.MonkeyPatch.context() as patch, scripted_chain(path, patch, OBSERVERS) as chain:
        yield chain


@pytest.fixture(scope="session")
def for_the_session(chain):
    inject(chain, "session")


@pytest.fixture(scope="class")
def for_the_class(chain):
    inject(chain, "class")


@pytest.fixture
def for_the_test(chain):
    inject(chain, "setup")
    yield
    assert in_effect() == {"class", "setup"}
    inject(chain, "teardown")


@pytest.fixture
def broken(chain):
    inject(chain, "broken")
    raise RuntimeError


class TestClass:
    def test_faults(self, chain, for_the_class, for_the_test):
        inject(chain, "test")

    def test_broken_fixture(self, broken):
        pass

    def test_later_fixture(self, request):
        assert in_effect() == {"class"}
        request.getfixturevalue("for_the_session")


def test_cleanup_fails(chain):
    inject(chain, "other")
    inject(chain, "stuck")
    faults.pop("stuck").abandon = lambda: 1 / 0


def test_last():
    assert in_effect() == {"session"}
"""
OWN_FIXTURE = """
import pytest

from flashblocks.chaos.observers import OBSERVERS
from tests.chaos.scripted_cluster import NotedFault, scripted_chain
from tests.support.endpoints import write_endpoints

calls = []


def call(method, *params):
    calls.append(method)
    return True


@pytest.fixture(scope="session")
def flashblocks(tmp_path_factory):
    path = write_endpoints(tmp_path_factory.mktemp("chain") / "endpoints.json")
    with pytest.MonkeyPatch.context() as patch:
        with scripted_chain(path, patch, OBSERVERS) as chain, scripted_chain(path, patch, OBSERVERS) as same:
            chain.call = call
            chain.wait_for_survivors = lambda: pytest.fail("waits although a fixture holds a fault")
            same.inject(NotedFault())
            yield chain


def test_first(flashblocks_clean):
    pass


def test_rewound():
    assert calls == ["evm_snapshot", "flashblocks_restoreSnapshot"]
"""
NOT_CLEAN = """
import pytest

from flashblocks.chaos.observers import OBSERVERS
from flashblocks.chaos.target import DrillError
from tests.chaos.scripted_cluster import NotedFault, scripted_chain
from tests.support.endpoints import write_endpoints


def stay_unhealthy():
    raise DrillError("not healthy after 60 s")


@pytest.fixture(scope="session")
def flashblocks(tmp_path_factory):
    path = write_endpoints(tmp_path_factory.mktemp("chain") / "endpoints.json")
    with pytest.MonkeyPatch.context() as patch, scripted_chain(path, patch, OBSERVERS) as chain:
        chain.call = lambda method, *_: method == "evm_snapshot"
        chain.wait_for_survivors = stay_unhealthy
        yield chain


def test_first(flashblocks_clean):
    flashblocks_clean.inject(NotedFault())
"""
KILLED = """
import multiprocessing, pathlib, time

def test_killed(flashblocks):
    multiprocessing.get_context("fork").Process(target=time.sleep, args=(600,)).start()
    flashblocks.actor("proxy-0")
    flashblocks.hang("proxy-0")
    if {can_partition}:
        flashblocks.partition(flashblocks.leader())
    pathlib.Path("injected").touch()
    time.sleep(600)
"""


def failures(directory):
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    done = subprocess.run(PYTEST, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    return re.findall(r"^(?:FAILED|ERROR) \S+::(\w+)", done.stdout, re.MULTILINE), done.stdout


@pytest.mark.extended
def test_fault_ends_with_the_test_or_fixture_that_injected_it(tmp_path):
    (tmp_path / "test_app.py").write_text(SCOPES)
    failed, output = failures(tmp_path)
    assert failed == ["test_broken_fixture", "test_cleanup_fails"] and "1 failed, 3 passed" in output, output


@pytest.mark.extended
def test_clean_chain_with_a_fault_from_another_connection(tmp_path):
    (tmp_path / "test_app.py").write_text(OWN_FIXTURE)
    failed, output = failures(tmp_path)
    assert not failed and "2 passed" in output, output


@pytest.mark.extended
def test_chain_that_cannot_be_cleaned_causes_warnings_and_no_failure(tmp_path):
    (tmp_path / "test_app.py").write_text(NOT_CLEAN)
    failed, output = failures(tmp_path)
    assert not failed and "1 passed" in output, output
    assert re.findall(r"^warning: flashblocks_clean (\w+)", output, re.MULTILINE) == ["continues", "cannot"], output


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(400)
def test_no_test_changes_the_next_on_the_clean_chain(tmp_path):
    shutil.copy(Path(__file__).with_name("clean_chain_suite.py"), tmp_path / "test_app.py")
    failed, output = failures(tmp_path)
    assert not failed and "9 passed, 1 xfailed" in output, output
    assert re.search(r"test_reset _+\nwarning: flashblocks_clean cannot rewind the chain", output), output


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(300)
def test_cluster_and_partition_end_with_pytest(tmp_path):
    (tmp_path / "test_app.py").write_text(KILLED.format(can_partition=CAN_PARTITION))
    with subprocess.Popen(PYTEST, cwd=tmp_path, start_new_session=True) as job:
        try:
            wait_until((tmp_path / "injected").exists, wait_s_max=200)
            directory = RunDirectory(f"test-{job.pid}")
            assert directory.is_running() and choose_cluster(None) is None
            processes = descendants(job.pid)
            tables = [f"{firewall.TABLE}_{holder.pid}_" for holder in find_holders(directory.endpoints)]
            assert sum(table in firewall.run_nft("list tables\n") for table in tables) == CAN_PARTITION
            job.terminate()
            assert job.wait() == -signal.SIGTERM
            wait_until(lambda: sum(map(is_alive, processes)) == 1, "only the test's own child is left")
            assert not directory.path.exists()
            wait_until(lambda: not any(table in firewall.run_nft("list tables\n") for table in tables))
        finally:
            os.killpg(job.pid, signal.SIGKILL)
