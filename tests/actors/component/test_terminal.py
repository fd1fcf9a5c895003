"""Long lines are broken between words, on a terminal only, and never inside a command."""

import os
import termios

import pytest

from flashblocks.actors.component.terminal import print_wrapped, wrap


@pytest.mark.parametrize(
    "lines",
    [
        ["  the leader was not", "    sequencer-0"],
        ["flashblocks up: no free", "  ports"],
        ["no leader; check:", "  flashblocks status --name rehearsal"],
        ["no leader; see", "  `flashblocks status`", "  now"],
        ["  .venv/bin/pip install web3 pytest"],
    ],
)
def test_where_a_line_breaks(lines):
    assert wrap(" ".join([lines[0], *map(str.strip, lines[1:])]), 24).splitlines() == lines


def test_only_a_terminal_gets_wrapped_lines(capsys):
    reader, writer = os.openpty()
    termios.tcsetwinsize(writer, (24, 10))
    with open(reader) as screen, open(writer, "w") as terminal:
        print_wrapped("next flashblock", terminal)
        assert screen.readline() == "next\n"
    print_wrapped("word " * 100)
    assert capsys.readouterr().out.count("\n") == 1
