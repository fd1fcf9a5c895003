"""Output helpers and the error type shared by all commands."""

import errno
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Any, TextIO

from flashblocks.actors.component.terminal import print_wrapped
from flashblocks.wire.urls import redact_secrets

INTERRUPTED_STATUS = 130


class CommandError(Exception):
    """A command failed. The message gives the reason and a remedy; `status` is the exit status."""

    def __init__(self, text: str, status: int = 1) -> None:
        super().__init__(text)
        self.status = status


class _TolerantOutput:
    """An output stream that discards what it is given once its reader, such as `head` or a terminal, has gone."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self.is_lost = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def write(self, text: str) -> int:
        self._try(self._stream.write, text)
        return len(text)

    def flush(self) -> None:
        self._try(self._stream.flush)

    def _try(self, action: Callable[..., object], *arguments: str) -> None:
        try:
            action(*arguments)
        except OSError as error:
            if error.errno not in (errno.EPIPE, errno.EIO):
                raise
            self.is_lost = True
            discard(self._stream)


@contextmanager
def tolerating_lost_output() -> Iterator[None]:
    """Let a command go on if nobody reads its output any more, so that its exit status says what it achieved."""
    outputs: list[Any] = [_TolerantOutput(sys.stdout), _TolerantOutput(sys.stderr)]
    with redirect_stdout(outputs[0]), redirect_stderr(outputs[1]):
        try:
            yield
        finally:
            sys.stdout.flush()


def is_output_lost() -> bool:
    """Return whether output was discarded inside `tolerating_lost_output`."""
    return any(getattr(stream, "is_lost", False) for stream in (sys.stdout, sys.stderr))


def discard(stream: TextIO) -> None:
    """Redirect a stream to /dev/null, after its reader has gone."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def print_line(text: str = "") -> None:
    """Print a line to stdout and flush. On a terminal, it is wrapped between words."""
    print_wrapped(text)


def print_notice(text: str) -> None:
    """Print a progress message or warning to stderr."""
    print_wrapped(text, sys.stderr)


def print_json(value: Any, *, indented: bool = True) -> None:
    """Print *value* as JSON to stdout, on a single line unless *indented*. URLs lose their credentials."""
    import orjson

    option = orjson.OPT_NON_STR_KEYS | (orjson.OPT_INDENT_2 if indented else 0)
    print(redact_secrets(orjson.dumps(value, option=option).decode()), flush=True)
