"""Every option of every command has a help text that stands alone."""

import argparse
import re

import pytest

from flashblocks.actors.component.registry import COMPONENTS
from flashblocks.cli.main import COMMANDS
from tests.promises.survey import parser_of

COMMAND_LINES = [*COMMANDS, *(f"run {component}" for component in COMPONENTS)]
WORDS_MIN = 3
UNITS = {
    r"-ms(-|$)": r"millisecond|\bms\b",
    r"-(s|secs)(-|$)|^--(duration|wait|seconds)$": r"second",
    r"-bytes(-|$)": r"byte",
}
"""Patterns of option names, and the unit that the help text of such an option must name."""


def parsers(parser):
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in action.choices.values():
                yield from parsers(each)


def visible_options(command):
    """Yield the label, action and rendered help text of each argument of a command and its subcommands."""
    for parser in parsers(parser_of(command.split())):
        for action in parser._actions:
            if action.help != argparse.SUPPRESS and not isinstance(action, argparse._SubParsersAction):
                text = parser._get_formatter()._expand_help(action) if action.help else ""
                yield f"{parser.prog} {(action.option_strings or [action.dest])[-1]}", action, text


@pytest.mark.parametrize("command", COMMAND_LINES)
def test_every_option_is_described(command):
    undescribed = [
        label
        for label, _, text in visible_options(command)
        if len(re.sub(r"\((default|required).*\)", "", text).split()) < WORDS_MIN
    ]
    assert undescribed == []


@pytest.mark.parametrize("command", COMMAND_LINES)
def test_options_that_take_a_value_state_their_default(command):
    without_default = [
        label
        for label, action, text in visible_options(command)
        if action.option_strings and action.nargs != 0 and not action.required
        if not re.search("default|required", text)
    ]
    assert without_default == []


@pytest.mark.parametrize("command", COMMAND_LINES)
def test_durations_and_sizes_state_their_unit(command):
    without_unit = [
        label
        for label, _, text in visible_options(command)
        for name, unit in UNITS.items()
        if re.search(name, label.split()[-1]) and not re.search(unit, text, re.IGNORECASE)
    ]
    assert without_unit == []


def test_up_groups_its_options_by_purpose():
    groups = [group for group in parser_of(["up"])._action_groups if group._group_actions]
    assert len(groups) >= 4
    assert max(len(group._group_actions) for group in groups) <= 10
