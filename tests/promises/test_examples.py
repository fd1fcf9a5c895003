"""The examples of earlier releases, taken from the repository's history, run with today's code."""

import ast
from pathlib import Path

import pytest

from tests.cli.example_projects import run_example
from tests.docs.example_runner import PAGE_S_MAX, is_exempt, run_examples
from tests.docs.pages import MANUAL, ROOT, Example, examples
from tests.promises import preparations
from tests.support.installations import RELEASES, check_out_release

PAGES = [
    ("0.2.0", "README.md"),
    *(("0.2.0", f"docs/{name}.md") for name in ("developers", "drills", "operators", "simulation", "tracing")),
    ("0.3.0", "docs/how-to/test-an-app.md"),
    ("0.3.0", "docs/tutorials/chaos-test.md"),
    ("0.3.0+8f4c52ad", "README.md"),
    ("0.5.0", "README.md"),
]
"""The pages whose examples differ from those of every earlier release, and are on none of today's pages."""
PROJECTS = [("0.2.0", "chaos")]
"""The same for the pytest projects in `examples/`. `tests/cli/pytest_plugin/test_pytest_plugin.py` runs today's."""
PROJECT_NAMES = ("pytest", "chaos")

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
    # These need hosts; tests/hosts/test_installation.py upgrades with a stop.
    "flashblocks down --address auto",
    "flashblocks ray restart",
    "flashblocks up --address auto",
)


def runnable(page: Path) -> list[Example]:
    return [each for each in examples(page) if not is_exempt(each) and not each.key.startswith(NOT_RUN)]


def commands(page: Path) -> list[str]:
    return [each.text if each.is_python else each.key for each in runnable(page)]


def is_part_of(released: list[str], page: list[str]) -> bool:
    """Return whether a page has all these commands in their order, as when pages were merged or gained a check."""
    remaining = iter(page)
    return all(each in remaining for each in released)


def sources(project: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in project.iterdir() if each.is_file()}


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
def test_every_distinct_example_of_a_release_is_run_once(tmp_path: Path) -> None:
    today = list(map(commands, MANUAL))
    seen: list[object] = [*(sources(ROOT / "examples" / name) for name in PROJECT_NAMES)]
    distinct = set()
    for release in RELEASES:
        source = check_out_release(release, tmp_path / release, "README.md", "docs", "examples")
        pages = [source / "README.md", *sorted(source.glob("docs/**/*.md"))]
        contents = {str(page.relative_to(source)): commands(page) for page in pages}
        contents = {name: each for name, each in contents.items() if not any(is_part_of(each, page) for page in today)}
        contents |= {name: sources(source / "examples" / name) for name in PROJECT_NAMES}
        for name, content in contents.items():
            if content not in seen:
                seen.append(content)
                distinct.add((release, name))
    assert {*PAGES, *PROJECTS} == distinct, "update PAGES and PROJECTS"


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.timeout(PAGE_S_MAX)
@pytest.mark.parametrize(("release", "page"), PAGES)
def test_released_page_runs(release: str, page: str, tmp_path: Path) -> None:
    path = check_out_release(release, tmp_path / "source", page) / page
    (home := tmp_path / "home").mkdir()
    printed = [fill_in(each) if release == "0.2.0" else each for each in runnable(path)]
    assert run_examples(path.name, printed, home, preparations.RELEASED_PREPARATIONS)


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.timeout(400)
@pytest.mark.parametrize(("release", "name"), PROJECTS)
def test_released_pytest_example_passes(release: str, name: str, tmp_path: Path) -> None:
    source = check_out_release(release, tmp_path / "source", "examples")
    assert " passed" in run_example(source / "examples" / name, tmp_path, GAP_MS_MAX="60000")
