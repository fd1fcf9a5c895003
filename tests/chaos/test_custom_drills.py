"""Tests of how `flashblocks drill run` loads a user's file."""

import sys

import pytest

from flashblocks.chaos.api import drill
from flashblocks.chaos.cli import EXIT_CANNOT_RUN, app
from flashblocks.chaos.custom_drills import load_drills

DRILLS = '''
from flashblocks.chaos.api import drill

@drill
def transfer(chain):
    """Hand over."""

@drill(expect="halts")
def no_quorum(chain): ...

def helper(chain): ...
'''


@pytest.fixture(autouse=True)
def in_a_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))


def test_file_yields_its_drills_or_the_named_one(tmp_path):
    (tmp_path / "mine.py").write_text(DRILLS)
    assert [(each.name, each.title, each.expect) for each in load_drills("mine.py")] == [
        ("mine.transfer", "Hand over", "goes on"),
        ("mine.no_quorum", "no_quorum", "halts"),
    ]
    assert [each.name for each in load_drills("mine.py:no_quorum")] == ["mine.no_quorum"]


@pytest.mark.parametrize(
    ("source", "argument", "message"),
    [
        (DRILLS, "other.py", "no such file"),
        (DRILLS, "mine.py:helper", "choose from transfer, no_quorum"),
        ("", "mine.py", "decorate a function with @drill"),
        ("1 / 0", "mine.py", "ZeroDivisionError"),
    ],
    ids=["missing", "not a drill", "empty", "raises"],
)
def test_unusable_file_is_reported_before_a_cluster_starts(source, argument, message, tmp_path, capsys):
    (tmp_path / "mine.py").write_text(source)
    assert app(["run", argument]) == EXIT_CANNOT_RUN
    assert message in capsys.readouterr().err


def test_coroutine_function_is_rejected():
    with pytest.raises(TypeError, match="plain function"):
        drill(load_forever)


async def load_forever(chain):
    pass


def test_wrong_expectation_is_shown_at_its_line_with_the_valid_ones(tmp_path, capsys):
    (tmp_path / "mine.py").write_text(DRILLS.replace("halts", "survives"))
    assert app(["run", "mine.py"]) == EXIT_CANNOT_RUN
    message = capsys.readouterr().err
    assert '@drill(expect="survives")' in message and "choose from 'goes on', 'serves'" in message
    assert "StreamExpectation" not in message
