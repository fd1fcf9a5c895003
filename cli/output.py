"""What commands print and how they fail."""

from __future__ import annotations

import os
import sys
from typing import Any


class CommandError(Exception):
    """The command cannot do what was asked; the text says why and what to do about it."""

    def __init__(self, text: str, status: int = 1) -> None:
        super().__init__(text)
        self.status = status


def print_line(text: str = "") -> None:
    """One line for people, at once even into a pipe. Raises BrokenPipeError when the reader (head, say) has left."""
    print(text, flush=True)


def print_or_discard(text: str = "") -> None:
    """The same for a command that has work to finish, whoever listens."""
    try:
        print_line(text)
    except BrokenPipeError:
        discard_stdout()


def discard_stdout() -> None:
    """Nobody reads our output any more: it goes nowhere from now on."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def print_notice(text: str) -> None:
    """One line about what is going on, beside the output proper."""
    print(text, file=sys.stderr, flush=True)


def print_json(value: Any, *, indented: bool = True) -> None:
    """A JSON value on stdout; one line unless *indented*."""
    import orjson

    option = orjson.OPT_NON_STR_KEYS | (orjson.OPT_INDENT_2 if indented else 0)
    print_line(orjson.dumps(value, option=option).decode())
