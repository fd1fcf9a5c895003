"""What the gate runs again after an interruption and after each kind of edit, and when it passes."""

import re
import sys

import pytest

from tests.tiers.sample_project import IMPORTS, commit, create_project, run_module

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

RECORDED = """
@pytest.fixture(autouse=True)
def record(request):
    assert os.environ["TEST_SEED"] == "0"
    with open({log!r}, "a") as file:
        print(request.node.name, file=file)
"""
PAGES = """
@pytest.mark.parametrize("page", [str(each) for each in sorted(pathlib.Path("docs").glob("*.md"))])
def test_page(page): assert pathlib.Path(page).read_text() == "right"
"""
CI_RUN = f"""
set -e
rm -rf build/clone && git clone --quiet . build/clone && cd build/clone
mkdir build && ln -s "$GATE_RESULTS" build/test-results
{sys.executable} -m tests.tiers.runner quick --resume
{sys.executable} -m tests.tiers.runner extended --resume
"""
"""What `.ci/run` does for the gate, without its Debian."""


class Project:
    def __init__(self, directory):
        self.directory = directory
        self._log = directory / "build/started"
        create_project(directory)

    def module(self, tests, marks="cluster release"):
        marked = f"pytestmark = [{', '.join(f'pytest.mark.{each}' for each in marks.split())}]"
        return "\n".join([IMPORTS, marked, RECORDED.format(log=str(self._log)), tests])

    def gate(self, edits=None, suites=("pages",)):
        """Commit the edits, and run the gate. Return its exit status and the tests that it has started."""
        if edits:
            commit(self.directory, edits)
        self._log.parent.mkdir(exist_ok=True)
        self._log.write_text("")
        status, self.output = run_module(self.directory, "gate", *suites)
        return status, " ".join(sorted(self._log.read_text().split()))


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def test_each_edit_reruns_only_what_it_concerns(project):
    files = {
        "docs/a.md": "right",
        "docs/b.md": "wrong",
        "tests/docs/test_pages.py": project.module(PAGES),
        "tests/docs/test_one.py": project.module("def test_one(): assert False"),
    }
    everything = "test_one test_page[docs/a.md] test_page[docs/b.md]"
    assert project.gate(files) == (1, everything)
    assert project.gate() == (1, ""), "a failure stays"
    assert project.gate({"tests/docs/test_one.py": project.module("def test_one(): pass")}) == (1, "test_one")
    assert project.gate({"docs/b.md": "right"}) == (0, "test_page[docs/b.md]")
    assert project.gate({"CHANGELOG.md": "new"}) == (0, "")
    report = (project.directory / "build/test-results/gate/report.txt").read_text()
    assert re.search(r"(?m)^pages +seed 0 +[1-9]\d* s  3 passed$", report)
    assert report.endswith("only a part of the gate\n")
    assert project.gate({"source.py": ""}) == (0, everything)
    assert "pages starts anew, because source.py has changed" in project.output


@pytest.mark.parametrize(("name", "status"), [("SIGINT", 130), ("SIGKILL", -9)])
def test_interrupted_gate_resumes(project, name, status):
    tests = f"""
def test_first(): pass
def test_second():
    if not os.path.exists("build/interrupted"):
        os.mkdir("build/interrupted")
        os.killpg(0, signal.{name})
        while True: time.sleep(0.01)
"""
    assert project.gate({"tests/docs/test_one.py": project.module(tests)}) == (status, "test_first test_second")
    assert project.gate() == (0, "test_second")


def test_skipped_test_fails_the_gate_until_the_machine_has_what_it_needs(project):
    tests = 'def test_one(): pass\ndef test_two(): os.path.exists("build/browser") or pytest.skip("no browser")'
    assert project.gate({"tests/docs/test_one.py": project.module(tests)}) == (1, "test_one test_two")
    (project.directory / "build/browser").touch()
    assert project.gate() == (0, "test_two")


def test_only_the_files_of_a_commit_can_pass(project):
    source = project.directory / "source.py"
    tests = 'def test_one(): os.path.exists("build/once") or pathlib.Path("source.py").write_text("edited")'
    assert project.gate({"source.py": "", "tests/docs/test_one.py": project.module(tests)}) == (1, "test_one")
    assert "changed during the run: source.py" in project.output
    assert project.gate() == (2, "")
    assert "commit or remove these changes first:\n M source.py" in project.output
    source.write_text("")
    (project.directory / "build/once").touch()
    assert project.gate() == (0, "test_one")


def test_corrected_test_of_ci_reruns_alone(project):
    marks = ("", "cluster", "extended", "extended cluster")
    files = {f"tests/test_{n}.py": project.module(f"def test_{n}(): pass", each) for n, each in enumerate(marks)}
    files |= {".ci/run": CI_RUN, "tests/test_4.py": project.module("def test_4(): assert False", "extended hosts")}
    assert project.gate(files, ["ci"]) == (1, "test_0 test_1 test_2 test_3 test_4")
    assert "FAILED tests/test_4.py::test_4 - assert False" in project.output
    corrected = {"tests/test_4.py": project.module("def test_4(): pass", "extended hosts")}
    assert project.gate(corrected, ["ci"]) == (0, "test_4")
    assert re.search(r"(?m)^extended-hosts +seed 0 +\d+ s  1 passed\nci +seed 0", project.output)
