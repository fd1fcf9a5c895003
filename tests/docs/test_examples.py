"""Runs the commands and Python programs of the README and docs/, as printed and in the order of each page."""

import re
from pathlib import Path

import pytest

from tests.docs.example_runner import (
    EXEMPT,
    EXEMPT_IN_README,
    EXIT_STATUSES,
    EXPECTED_OUTPUT,
    PAGE_S_MAX,
    PROGRAM_FILES,
    UNTIL_INTERRUPTED,
    is_exempt,
    run_examples,
)
from tests.docs.pages import CODE_BLOCK, MANUAL, ROOT, SHELL_LANGUAGES, Example, examples
from tests.promises.preparations import RELEASED_PREPARATIONS, Preparations, start_cluster

README = ROOT / "README.md"


PREPARATIONS: Preparations = {("halt.md", "flashblocks call conductor_pause --on conductor"): start_cluster}
"""What a page's text tells or assumes the reader to have done before an example that no release has printed yet."""


def printed_in(page: Path) -> list[Example]:
    return examples(page, in_sentences=page == README)


def run_page(page: Path, home: Path) -> dict[str, str]:
    """Run a page's examples, and return the output of each. Those of the README include its sentences' commands."""
    exempt = EXEMPT_IN_README if page == README else {}
    printed = [each for each in printed_in(page) if not is_exempt(each) and each.key not in exempt]
    return run_examples(page.name, printed, home, PREPARATIONS | RELEASED_PREPARATIONS)


@pytest.mark.extended
@pytest.mark.cluster
@pytest.mark.timeout(PAGE_S_MAX)
def test_readme_runs_and_traces_the_failover_that_it_caused(tmp_path: Path) -> None:
    outputs = run_page(README, tmp_path)
    (epoch,) = re.findall(r"epoch (\d+)", outputs["flashblocks leader kill"])
    assert re.findall(r"epoch\s+(\d+)", outputs["flashblocks trace last-failover"]) == [epoch]
    killed, traced = (
        float(re.findall(r"failover pause (\S+) ms", outputs[f"flashblocks {command}"])[0])
        for command in ("leader kill", "trace last-failover")
    )
    assert killed == pytest.approx(traced, abs=0.11)  # a span's Unix times are rounded


@pytest.mark.release
@pytest.mark.cluster
@pytest.mark.timeout(PAGE_S_MAX)
@pytest.mark.parametrize(
    "page",
    [page for page in MANUAL if page != README and not all(map(is_exempt, examples(page)))],
    ids=lambda page: page.stem,
)
def test_page_runs(page: Path, tmp_path: Path) -> None:
    assert run_page(page, tmp_path)


def test_tables_name_only_printed_examples() -> None:
    printed = {(page.name, example.key) for page in MANUAL for example in printed_in(page)}
    assert PREPARATIONS.keys() <= printed
    named = {*EXEMPT, *EXEMPT_IN_README, *UNTIL_INTERRUPTED, *EXIT_STATUSES, *EXPECTED_OUTPUT, *PROGRAM_FILES}
    assert named <= {key for _, key in printed}


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.stem)
def test_commands_are_printed_only_in_blocks_that_are_run(page: Path) -> None:
    for language, block in CODE_BLOCK.findall(page.read_text()):
        assert language in SHELL_LANGUAGES or not re.search(r"(?m)^ *(\$ )?(flashblocks|make|ray) [a-z]", block), block
