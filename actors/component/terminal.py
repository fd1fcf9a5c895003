"""Print text for a reader at a terminal, which would otherwise break long lines inside words."""

import os
import re
import sys
import textwrap
from contextlib import suppress
from typing import TextIO

from flashblocks.wire.urls import redact_secrets

PROGRAMS = "flashblocks|ray|cast|curl|docker|ssh|sudo|export|rm|mv|cp|chmod|apt-get|pip|python[0-9.]*"
COMMAND = re.compile(rf"`[^`]*`|(?:^ *|(?<=: )|(?<=run ))(?:\S*/)?(?:{PROGRAMS}) (?!\S+: ).*")
"""A command stays on one line, so that it can be pasted. `flashblocks up: …` begins an error instead."""
UNBREAKABLE_SPACE = "\0"


def wrap(text: str, width: int) -> str:
    """Break each line that is longer than `width` between words, and indent its remainder."""
    return "\n".join(line if len(line) <= width else _wrap_line(line, width) for line in text.split("\n"))


def _wrap_line(line: str, width: int) -> str:
    indent = " " * (len(line) - len(line.lstrip()) + 2)
    line = COMMAND.sub(lambda command: command[0].replace(" ", UNBREAKABLE_SPACE), line)
    wrapped = textwrap.fill(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)
    return wrapped.replace(UNBREAKABLE_SPACE, " ")


def print_wrapped(text: str, file: TextIO | None = None) -> None:
    """Print and flush `text`, by default to stdout. It is wrapped only on a terminal, so that `grep` finds lines.

    URLs are printed without their credentials.
    """
    text = redact_secrets(text)
    file = file or sys.stdout
    with suppress(OSError):
        if file and file.isatty() and (width := os.get_terminal_size(file.fileno()).columns):
            text = wrap(text, width)
    print(text, file=file, flush=True)
