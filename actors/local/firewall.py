"""The nftables tables of link faults. Each is named after the pid of the process that holds it."""

import itertools
import os
import re
import subprocess
from contextlib import suppress

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.component.processes import is_alive

TABLE = "flashblocks_drill"
PROGRAM_S_MAX = 10.0

_table_numbers = itertools.count(1)


def new_table_name() -> str:
    """Return a name that no other fault has."""
    return f"{TABLE}_{os.getpid()}_{next(_table_numbers)}"


def run_nft(commands: str) -> str:
    """Run an nft script and return its output. Raises ClusterError with nft's message on failure."""
    return run_program("nft", "-f", "-", stdin=commands)


def run_program(*words: str, stdin: str = "") -> str:
    """Run nft, tc or ip, and return its output. Raises ClusterError with its message on failure."""
    try:
        done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=PROGRAM_S_MAX, check=False)
    except FileNotFoundError:
        raise ClusterError(f"{words[0]} is not installed (apt-get install nftables iproute2)") from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ClusterError(f"{words[0]}: {error}") from None
    if done.returncode != 0:
        raise ClusterError(f"{words[0]}: {done.stderr.strip()}")
    return done.stdout


def delete_table(name: str) -> None:
    """Delete a table if it exists. Raises ClusterError if nft fails."""
    run_nft(f"add table inet {name}\ndelete table inet {name}\n")


def remove_stale_tables() -> None:
    """Remove the tables whose process has exited without removing them.

    They block the ports that the next cluster gets. Without root or nft, this does nothing.
    """
    with suppress(ClusterError):
        for name, pid in re.findall(rf"table inet ({TABLE}_(\d+)\w*)", run_nft("list tables\n")):
            if not is_alive(int(pid)):
                delete_table(name)
