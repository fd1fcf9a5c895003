"""The pages of the documentation, and the examples in their code blocks."""

import re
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
        if language == "python":
            found.append(Example(block, is_python=True))
        elif language in SHELL_LANGUAGES:
            found += [Example(line.strip()) for line in re.sub(r"\\\n *", "", block).splitlines() if line.strip()]
    return found


def prose(page: Path) -> str:
    """Return a page without its code blocks."""
    return CODE_BLOCK.sub("", page.read_text())
