"""Tests of the documentation: commands parse, and links and paths resolve."""

import argparse
import ast
import importlib
import itertools
import re
import shlex
import sys
import tomllib
from functools import cache
from pathlib import Path

import pytest
from packaging.version import Version

from flashblocks.cli.main import COMMANDS, main
from tests.docs.example_runner import PROGRAM_FILES
from tests.docs.generate_reference import STANDALONE_PARSERS, generate, with_shared_table
from tests.docs.pages import MANUAL, ROOT, code_blocks, prose

PAGES = [*MANUAL, ROOT / "CONTRIBUTING.md", ROOT / "SECURITY.md", ROOT / "CHANGELOG.md"]


def commands() -> list[tuple[str, str]]:
    lines = [
        (page.name, line)
        for page in PAGES
        for block in code_blocks(page, "console")
        for line in block.replace("\\\n", "").splitlines()
    ]
    return [(page, line) for page, line in lines if line.strip()]


@pytest.mark.parametrize(("page", "line"), commands())
def test_documented_command_parses(page: str, line: str) -> None:
    program, *tokens = shlex.split(
        line.removeprefix("sudo ").replace("$BLOCK", "1").replace("$RAFT_PEERS", "a=host:1"), comments=True
    )
    if program == "eval":
        test_documented_command_parses(page, tokens[0].removeprefix("$(").removesuffix(")"))
        return
    if program == "ray":
        check_ray(page, tokens)
        return
    if program.startswith(".venv/bin/"):
        assert program in (".venv/bin/pytest", ".venv/bin/python"), program
        path, _, test = tokens[-1].partition("::")
        assert (ROOT / path).exists(), f"{page}: {path}"
        assert not test or f"def {test}(" in (ROOT / path).read_text(), f"{page}: {test}"
        return
    if program in ("pip", "pytest"):  # tests/hosts/test_tutorial.py runs them
        assert page in ("many-hosts.md", "README.md")
        return
    if program == "make":
        targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M)
        assert {word for word in tokens if "=" not in word} <= set(targets)
        return
    assert program == "flashblocks", f"{page}: unknown program {program}"
    module = importlib.import_module(COMMANDS[tokens[0]][0])
    if tokens[0] in STANDALONE_PARSERS:
        parsed = STANDALONE_PARSERS[tokens[0]]().parse_args(tokens[1:])
    else:
        one = argparse.ArgumentParser(exit_on_error=False)
        module.configure(one, tokens[1:])
        arguments = [word for word in tokens[1:] if word != "--help"]
        parsed = one.parse_known_args(arguments)[0] if len(arguments) < len(tokens) - 1 else one.parse_args(arguments)
    assert parsed is not None


def check_ray(page: str, tokens: list[str]) -> None:
    """Check a Ray command. For a launcher command, the config file must exist and any command in it must parse."""
    if tokens in (["status"], ["list", "actors"], ["get-auth-token"]):
        return
    assert tokens[0] in ("up", "down", "exec", "attach", "rsync-up"), tokens
    file = next(word for word in tokens[1:] if not word.startswith("-"))
    assert (ROOT / file).exists() or (ROOT / "docs" / file).exists(), f"{page}: {file}"
    if tokens[0] == "exec":
        test_documented_command_parses(page, tokens[-1])


@pytest.mark.parametrize(
    "mention", sorted({found for page in MANUAL for found in re.findall(r"`flashblocks\s([^`]+)`", prose(page))})
)
def test_command_in_a_sentence_has_the_options_that_it_is_given(mention: str, capsys) -> None:
    """Such a command is often incomplete, so it is compared with its help instead of being run."""
    command = itertools.takewhile(re.compile(r"[a-z][a-z0-9-]*").fullmatch, mention.split())
    with pytest.raises(SystemExit, match=r"^0$"):
        sys.exit(main([*command, "--help"]))
    option = re.compile(r"(?<![\w-])--[a-z][\w.-]*")
    assert set(option.findall(mention)) <= set(option.findall(capsys.readouterr().out))


def test_the_docs_are_not_empty() -> None:
    assert len(commands()) > 10


def test_readme_and_indexes_link_to_every_page() -> None:
    indexes = (ROOT / "README.md", ROOT / "docs" / "README.md", ROOT / "docs" / "maintainers" / "README.md")
    targets = ((each, target) for each in indexes for target in re.findall(r"\]\(([^)#]+)", each.read_text()))
    linked = {(each.parent / target).resolve() for each, target in targets}
    assert set(PAGES) - linked == {ROOT / "README.md"}


def test_generated_pages_are_up_to_date() -> None:
    for path, text in generate().items():
        assert path.read_text() == text, "run `make docs`"


def test_command_reference_has_usage_lines_defaults_and_required_options() -> None:
    page = (ROOT / "docs" / "reference" / "commands.md").read_text()
    assert page.count("\nUsage: `flashblocks ") == page.count("\n## flashblocks ")
    assert "Usage: `flashblocks restore BACKUP --data-dir DIR [OPTIONS]`" in page
    assert re.search(r"`--stream WSS` .*\(required\)", page)
    assert re.search(r"`--flashblock-time MS` .*\(default: 200\)", page)


def test_shared_rows_appear_once_and_another_meaning_of_the_option_stays() -> None:
    name, json, other_json = ("--name", "| name |"), ("--json", "| json |"), ("--json", "| other |")
    parts = [[name, json], [name, json], [json], "## d", [name, other_json]]
    assert list(filter(None, with_shared_table(parts, "Shared"))) == [
        *["[Shared](#shared): `--name`, `--json`."] * 2,
        "[Shared](#shared): `--json`.",
        *("## d", [other_json], "[Shared](#shared): `--name`."),
        *("## Shared", [name, json]),
    ]


def test_changelog_starts_with_the_policy_and_dates_every_release() -> None:
    version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    policy, *releases = re.findall(r"^## (?!Unreleased$)(.*)$", (ROOT / "CHANGELOG.md").read_text(), re.M)
    newest = Version(releases[0].split()[0])
    assert policy == "Compatibility"
    assert newest < Version(version) if Version(version).is_devrelease else newest == Version(version)
    assert all(re.fullmatch(r"[\d.]+ \(\d{4}-\d\d-\d\d\)", each) for each in releases), releases


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_resolve(page: Path) -> None:
    for target, anchor in re.findall(r"\]\(([^)#]*)#?([^)]*)\)", page.read_text()):
        if target.startswith("http"):
            continue
        file = page.parent / target if target else page
        assert file.exists(), f"{page.name}: {target}"
        assert not anchor or anchor in anchors(file), f"{page.name}: {target}#{anchor}"


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub generates for a page's headings."""
    headings = re.findall(r"^#+ (.*)$", prose(page), re.M)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_files_that_a_page_names_exist(page: Path) -> None:
    """A path in backticks may omit its leading directories."""
    named = set(re.findall(r"`((?:\w+/)*\w+\.py)`", prose(page))) - set(PROGRAM_FILES.values())
    missing = [path for path in named if not any(f"/{file}".endswith(f"/{path}") for file in python_files())]
    assert not missing, f"{page.name}: {missing}"


@cache
def python_files() -> tuple[str, ...]:
    packages = ("flashblocks", "actors", "raft", "tracing", "chaos", "cli", "tests", "benchmarks", "examples")
    return tuple(str(path.relative_to(ROOT)) for package in packages for path in (ROOT / package).rglob("*.py"))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_documented_python_parses_and_its_imports_resolve(page: Path) -> None:
    for block in code_blocks(page, "python"):
        for node in ast.walk(ast.parse(block)):
            if isinstance(node, ast.ImportFrom) and node.module:
                module = importlib.import_module(node.module)
                assert all(hasattr(module, name.name) for name in node.names), f"{page.name}: {node.module}"
