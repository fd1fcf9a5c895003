"""What has happened before an example of the manual, where `tests/promises/preparations.py` does not say it."""

from tests.docs.terminal import Terminal
from tests.promises.preparations import Preparations


def kill_the_leader(terminal: Terminal) -> None:
    terminal.run("flashblocks leader kill")


SITUATIONS: Preparations = {
    ("troubleshoot.md", "flashblocks incident --save incident/"): kill_the_leader,
}
