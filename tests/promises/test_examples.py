"""The examples of earlier releases, taken from the repository's history, run with today's code."""

import ast
from pathlib import Path

import pytest

from tests.cli.example_projects import run_example
from tests.docs.example_runner import PAGE_S_MAX, is_exempt, run_examples
from tests.docs.pages import MANUAL, Example, examples
from tests.installations import RELEASES, check_out_release
from tests.promises import preparations

PAGES = {
    "0.2.0": [
        "README.md",
        *(f"docs/{name}.md" for name in ("developers", "drills", "many-hosts", "operators", "own-binaries")),
        *(f"docs/{name}.md" for name in ("ray", "simulation", "tracing")),
    ],
    "0.3.0": ["README.md", "docs/how-to/read-traces.md", "docs/tutorials/chaos-test.md"],
    "0.3.0+8f4c52ad": ["README.md", "docs/how-to/read-traces.md", "docs/tutorials/chaos-test.md"],
    "0.4.0": ["README.md"],
    "0.4.0+4249cf53": ["README.md"],
    "0.5.0": [],
}
"""The pages that are run. `tests/docs` runs the others, for as long as today's manual has the same examples."""

FILLED_IN = {
    "--fork https://…": '--fork "$RPC_URL"',
    "--fork-block 154000000": '--fork-block "$BLOCK"',
    "wss://op.example/ws --rpc https://op.example": '"$STREAM_URL" --rpc "$RPC_URL" --duration 20',
    "/opt/new/bin/python": "~/new-venv/bin/python",
    "--data-dir DIR --upgrade": "--data-dir NEW --upgrade",  # the page restores into DIR later
    "run_my_app(flashblocks.url)": 'flashblocks.call("eth_getBlockByNumber", "pending", False)',
    # The rest are shortened, or would depend on the machine's speed.
    "report.gap_ms_max < 1000": "report.gap_ms_max > 0",
    "'kill-*' 'hang-*' --count 3": "'kill-at-f*' 'hang-op-*' --count 1",
    "run all --report": "run transfer --report",
    "--seeds 1000": "--seeds 2",
    "--seeds 500 ": "--seeds 2 ",
    "--seeds 40 --mutant": "--seeds 5 --mutant",
}
"""Replacements for the placeholders in the examples of 0.2.0."""

NOT_RUN = (
    "sudo ",
    "micromamba ",
    "flashblocks up --jaeger",  # tests/tracing runs the real Jaeger
    "flashblocks run conductor",  # tests/upstream runs the conductor without its newer options too
    "ray exec cluster.yaml 'flashblocks ray restart'",  # needs hosts; tests/hosts/test_with_a_spare_host.py runs it
)


def runnable(page: Path) -> list[Example]:
    return [each for each in examples(page) if not is_exempt(each) and not each.key.startswith(NOT_RUN)]


def fill_in(example: Example) -> Example:
    text = example.text
    for placeholder, value in FILLED_IN.items():
        text = text.replace(placeholder, value)
    return example._replace(text=text)


def functions(path: Path) -> dict[str, str]:
    return {
        each.name: ast.unparse(each) for each in ast.parse(path.read_text()).body if isinstance(each, ast.FunctionDef)
    }


@pytest.mark.extended
def test_preparations_are_those_of_the_release(tmp_path: Path) -> None:
    path = "tests/docs/test_examples.py"
    released = functions(check_out_release("0.3.0", tmp_path, path) / path)
    frozen = {name: text for name, text in functions(Path(preparations.__file__)).items() if name in released}
    assert len(frozen) == 8
    assert frozen == {name: released[name] for name in frozen}


@pytest.mark.extended
@pytest.mark.parametrize("release", RELEASES)
def test_every_page_of_a_release_is_run_here_or_unchanged(release: str, tmp_path: Path) -> None:
    source = check_out_release(release, tmp_path, "README.md", "docs")
    current = [[], *map(runnable, MANUAL)]
    changed = {str(page.relative_to(source)) for page in source.rglob("*.md") if runnable(page) not in current}
    assert changed <= set(PAGES[release]), "add the pages to PAGES"


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(PAGE_S_MAX)
@pytest.mark.parametrize(("release", "page"), [(release, page) for release in PAGES for page in PAGES[release]])
def test_released_page_runs(release: str, page: str, tmp_path: Path) -> None:
    path = check_out_release(release, tmp_path / "source", page) / page
    (home := tmp_path / "home").mkdir()
    printed = [fill_in(each) if release == "0.2.0" else each for each in runnable(path)]
    assert run_examples(path.name, printed, home, preparations.RELEASED_PREPARATIONS)


@pytest.mark.long
@pytest.mark.cluster
@pytest.mark.timeout(400)
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("name", ["pytest", "chaos"])
def test_released_pytest_example_passes(release: str, name: str, tmp_path: Path) -> None:
    source = check_out_release(release, tmp_path / "source", "examples")
    assert " passed" in run_example(source / "examples" / name, tmp_path, GAP_MS_MAX="60000")
