"""Only the core builds commands, so that the simulator and the incident files cover every one of them."""

import ast
from pathlib import Path
from typing import get_args

import pytest

import flashblocks.actors.conductor
from flashblocks.replicated_state.commands import Command

COMMANDS = {command.__name__ for command in get_args(Command)}
PROPOSERS = {"control.py", "state_selector.py"}  # they carry out a ProposeAction


def forbidden_calls(name, source):
    calls = (node.func for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Call))
    names = {getattr(each, "id", None) or getattr(each, "attr", "") for each in calls}
    forbidden = COMMANDS if name in PROPOSERS else COMMANDS | {"propose"}
    return {each for each in names if each in forbidden or each.endswith(("_command", "_command_for", "_commands_for"))}


def test_the_actor_builds_and_proposes_no_command_of_its_own():
    paths = list(Path(flashblocks.actors.conductor.__file__).parent.glob("*.py"))
    assert {path.name for path in paths} > PROPOSERS
    assert {path.name: calls for path in paths if (calls := forbidden_calls(path.name, path.read_text()))} == {}


@pytest.mark.parametrize("source", ["commands.Rewind(1)", "Claim(1)", "raft.propose(c)", "seal_command_for(block)"])
def test_catches_a_second_proposer(source):
    assert forbidden_calls("rpc.py", source)
