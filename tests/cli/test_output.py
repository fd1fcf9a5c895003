"""Commands handle a reader that closes stdout early, as `head` does."""

import os
import subprocess
import sys


def run_without_reader(code: str) -> subprocess.CompletedProcess[str]:
    reader, writer = os.pipe()
    os.close(reader)
    try:
        return subprocess.run(
            [sys.executable, "-c", code], stdout=writer, stderr=subprocess.PIPE, text=True, check=False
        )
    finally:
        os.close(writer)


def test_command_continues_after_pipe_closes() -> None:
    code = (
        "from flashblocks.cli.output import *\n"
        "with tolerating_lost_output(): print_line('a'); print_line('b'); is_output_lost() and print_notice('done')"
    )
    done = run_without_reader(code)
    assert (done.returncode, done.stderr) == (0, "done\n")


def test_command_exits_quietly_after_pipe_closes() -> None:
    done = run_without_reader("import sys; from flashblocks.cli.main import main; sys.exit(main(['genesis']))")
    assert (done.returncode, done.stderr) == (0, "")
