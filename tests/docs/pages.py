"""The pages of the documentation, and the examples in their code blocks."""

import re
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
MANUAL = [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]
SHELL_LANGUAGES = ("console", "sh", "bash", "shell")
CODE_BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.S | re.M)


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


def examples(page: Path) -> list[Example]:
    """Return a page's shell commands and Python programs in order."""
    found = []
    for language, block in CODE_BLOCK.findall(page.read_text()):
        if language == "python":
            found.append(Example(block, is_python=True))
        elif language in SHELL_LANGUAGES:
            found += [Example(line.strip()) for line in re.sub(r"\\\n *", "", block).splitlines() if line.strip()]
    return found


def prose(page: Path) -> str:
    """Return a page without its code blocks."""
    return CODE_BLOCK.sub("", page.read_text())
