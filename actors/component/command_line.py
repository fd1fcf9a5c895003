"""The argument parser and the help formatter shared by all commands."""

import argparse
import re
from collections.abc import Collection, Sequence
from typing import Any, NoReturn

from flashblocks.wire.urls import redact_secrets

USAGE_STATUS = 2
SIMILARITY_MIN = 0.7
EXPECTED_BY_TYPE = {"int": "expected a whole number, got", "float": "expected a number, got"}
_FLAG_IN_HELP = re.compile(r"^  (?:-\w, )?(--[\w.-]+)", re.MULTILINE)
_INVALID_VALUE = re.compile(r"invalid (\S+) value:")
_INVALID_CHOICE = re.compile(r"(.*invalid choice: '(.*)') \(choose from (.*)\)")


class HelpFormatter(argparse.ArgumentDefaultsHelpFormatter):
    """Appends an option's default to its help text, unless the default is empty or already mentioned."""

    def _get_help_string(self, action: argparse.Action) -> str | None:
        no_default = (not action.default and not isinstance(action.default, int)) or action.default is False
        mentions_default = "(default" in (action.help or "")
        return action.help if no_default or mentions_default else super()._get_help_string(action)


class StoreList(argparse.Action):
    """Stores a comma-separated list, and rejects a second one, which would replace the first in silence."""

    def __call__(self, parser: argparse.ArgumentParser, namespace: argparse.Namespace, values: Any, *_: Any) -> None:  # type: ignore[override]
        """Store *values*, unless the option already has others."""
        if getattr(namespace, self.dest) not in (self.default, values):
            raise argparse.ArgumentError(self, "is repeated; give it once, with all values separated by commas")
        setattr(namespace, self.dest, values)


class ArgumentParser(argparse.ArgumentParser):
    """Reports a mistake briefly, with a suggestion, and without the names of Python functions."""

    def parse_known_args(self, args: Sequence[str] | None = None, namespace: Any = None) -> Any:  # type: ignore[override]
        """Parse *args*, and reject those left over. Unlike in `parse_args`, a subcommand then rejects its own.

        argparse ends a list of arguments at the first option. The list that the default `trailing_arguments` names
        also gets those after it.
        """
        options, unknown = super().parse_known_args(args, namespace)
        if (name := self.get_default("trailing_arguments")) and not any(word.startswith("-") for word in unknown):
            setattr(options, name, [*getattr(options, name), *unknown])
            return options, []
        if unknown:
            flag = next((word.partition("=")[0] for word in unknown if word.startswith("-")), "")
            flags = _FLAG_IN_HELP.findall(self.format_help())
            self.error(f"unrecognized arguments: {' '.join(unknown)}{suggest(flag, flags)}")
        return options, unknown

    def error(self, message: str) -> NoReturn:
        """Print *message* and exit with `USAGE_STATUS`."""
        message = _INVALID_VALUE.sub(
            lambda found: EXPECTED_BY_TYPE.get(found[1], "invalid value:"), redact_secrets(message)
        )
        if found := _INVALID_CHOICE.fullmatch(message):
            choices = [each.strip("'") for each in found[3].split(", ")]
            message = f"{found[1]}{suggest(found[2], choices)} The choices are {', '.join(choices)}"
        self.exit(USAGE_STATUS, f"{self.prog}: error: {message.removesuffix('.')} (see {self.prog} --help)\n")


def suggest(word: str, known: Collection[str]) -> str:
    """Return the end of a sentence about an unknown *word*: a question that names a similar word, or a period."""
    import difflib

    extended = [each for each in known if word.startswith(f"{each}-") or each.startswith(f"{word}_")]
    similar = extended or difflib.get_close_matches(word, known, n=1, cutoff=SIMILARITY_MIN)
    return f"; did you mean {similar[0]}?" if similar else "."
