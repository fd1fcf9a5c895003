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
from tests.docs.pages import (
    CODE_BLOCK,
    MANUAL,
    ROOT,
    SHELL_LANGUAGES,
    Example,
    examples,
    lines_not_printed,
    shown_outputs,
)
from tests.docs.situations import SITUATIONS

README = ROOT / "README.md"
GUIDES = ("how-to", "runbooks")


def printed_in(page: Path) -> list[Example]:
    return examples(page, in_sentences=page == README)


def run_page(page: Path, home: Path) -> dict[str, str]:
    """Run a page's examples, and return the output of each. Those of the README include its sentences' commands."""
    exempt = EXEMPT_IN_README if page == README else {}
    printed = [each for each in printed_in(page) if not is_exempt(each) and each.key not in exempt]
    return run_examples(page.name, printed, home)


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
    ids=lambda page: str(page.relative_to(ROOT)),  # so that an edit of another page does not rerun it
)
def test_page_runs(page: Path, tmp_path: Path) -> None:
    """A guide's commands must also print the output that it shows for them."""
    outputs = run_page(page, tmp_path)
    assert outputs
    shown = [output for example, output in shown_outputs(page) if page.parent.name in GUIDES and example.key in outputs]
    assert lines_not_printed("".join(shown), "".join(outputs.values())) == []


def test_shown_output_may_differ_from_a_run_only_in_numbers_and_spacing(tmp_path: Path) -> None:
    page = tmp_path / "page.md"
    page.write_text(
        "```console\nflashblocks up\nflashblocks status  # exits with 3\n```\n\n"
        "```text\nsequencer-0  15  leader  …\n…\n5 voters\n```\n\nElsewhere:\n\n```text\nother\n```\n"
    )
    ((example, shown),) = shown_outputs(page)
    assert (example.key, example.stated_status) == ("flashblocks status", 3)
    assert lines_not_printed(shown, "sequencer-2 1,207 leader ok\n7 voters; a quorum is 4") == []
    assert lines_not_printed(shown, "sequencer-2 7 follower ok\n7 voters") == ["sequencer-0  15  leader  …"]


def test_tables_name_only_printed_examples() -> None:
    printed = {(page.name, example.key) for page in MANUAL for example in printed_in(page)}
    assert SITUATIONS.keys() <= printed
    named = {*EXEMPT, *EXEMPT_IN_README, *UNTIL_INTERRUPTED, *EXIT_STATUSES, *EXPECTED_OUTPUT, *PROGRAM_FILES}
    assert named <= {key for _, key in printed}


@pytest.mark.parametrize("page", MANUAL, ids=lambda page: page.stem)
def test_commands_are_printed_only_in_blocks_that_are_run(page: Path) -> None:
    for language, block in CODE_BLOCK.findall(page.read_text()):
        assert language in SHELL_LANGUAGES or not re.search(r"(?m)^ *(\$ )?(flashblocks|make|ray) [a-z]", block), block
