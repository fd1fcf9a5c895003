"""The pages of the documentation, and the examples in their code blocks."""

import re
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
MANUAL = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SHELL_LANGUAGES = ("console", "sh", "bash", "shell")
CODE_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.S | re.M)
INLINE_COMMAND = re.compile(r"`((?:flashblocks|make|pip|ray|\.)\s[^`]+)`")


class Example(NamedTuple):
    """A shell command or a Python program, as printed."""

    text: str
    is_python: bool = False

    @property
    def key(self) -> str:
        """The command without its comment, or the program's first line after its imports."""
        if self.is_python:
            return next(line for line in self.text.splitlines() if line and not line.startswith(("import ", "from ")))
        return re.sub(r"\s+# .*", "", self.text)

    @property
    def stated_status(self) -> int:
        """The exit status that the command's comment states, or 0."""
        found = re.search(r"\s# exits with (\d+)", self.text)
        return int(found[1]) if found else 0


def code_blocks(page: Path, language: str) -> list[str]:
    """Return the contents of a page's code blocks in one language."""
    return [block for found, block in CODE_BLOCK.findall(page.read_text()) if found == language]


def examples(page: Path, *, in_sentences: bool = False) -> list[Example]:
    """Return a page's shell commands and Python programs in order.

    With `in_sentences`, that includes the commands in its sentences, unless they repeat an earlier one.
    """
    found = []
    parts = [*CODE_BLOCK.split(page.read_text()), "", ""]
    for text, language, block in zip(parts[::3], parts[1::3], parts[2::3], strict=True):
        if in_sentences:
            commands = (" ".join(each.split()) for each in INLINE_COMMAND.findall(text))
            found += [Example(each) for each in commands if each not in {earlier.key for earlier in found}]
        found += _examples_in(language, block)
    return found


def _examples_in(language: str, block: str) -> list[Example]:
    if language == "python":
        return [Example(block, is_python=True)]
    lines = re.sub(r"\\\n *", "", block).splitlines() if language in SHELL_LANGUAGES else []
    return [Example(line.strip()) for line in lines if line.strip()]


def shown_outputs(page: Path) -> list[tuple[Example, str]]:
    """Return each `text` block that directly follows a block of examples, with the last of those examples."""
    parts = CODE_BLOCK.split(page.read_text())
    blocks = list(zip(parts[::3], parts[1::3], parts[2::3], strict=False))
    return [
        (found[-1], output)
        for (_, language, block), (between, next_language, output) in pairwise(blocks)
        if (found := _examples_in(language, block)) and next_language == "text" and not between.strip()
    ]


def lines_not_printed(shown: str, printed: str) -> list[str]:
    """Return the shown lines that a run lacks. Numbers, hashes and spacing may differ, and … is any text."""

    def shape(text: str) -> str:
        return " ".join(re.sub(r"0x[0-9a-fA-F]{8,}|\d[\d.,]*(?<![.,])", "0", text).split())

    run = shape(printed)
    return [line for line in shown.splitlines() if not all(shape(part) in run for part in line.split("…"))]


def prose(page: Path) -> str:
    """Return a page without its code blocks."""
    return CODE_BLOCK.sub("", page.read_text())
