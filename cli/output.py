"""Output helpers and the error type shared by all commands."""

from __future__ import annotations

import os
import sys
from typing import Any

INTERRUPTED_STATUS = 130


class CommandError(Exception):
    """A command failed. The message gives the reason and a remedy; `status` is the exit status."""

    def __init__(self, text: str, status: int = 1) -> None:
        super().__init__(text)
        self.status = status


def print_line(text: str = "") -> None:
    """Print a line to stdout and flush. Raise BrokenPipeError if the reader, such as `head`, has exited."""
    print(text, flush=True)


def print_or_discard(text: str = "") -> None:
    """Print a line like `print_line`, but discard it if the reader has exited, so that the command continues."""
    try:
        print_line(text)
    except BrokenPipeError:
        discard_stdout()


def discard_stdout() -> None:
    """Redirect stdout to /dev/null, after its reader has exited."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def print_notice(text: str) -> None:
    """Print a progress message or warning to stderr."""
    print(text, file=sys.stderr, flush=True)


def print_json(value: Any, *, indented: bool = True) -> None:
    """Print *value* as JSON to stdout, on a single line unless *indented*."""
    import orjson

    option = orjson.OPT_NON_STR_KEYS | (orjson.OPT_INDENT_2 if indented else 0)
    print_line(orjson.dumps(value, option=option).decode())
