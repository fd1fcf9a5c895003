"""The nftables tables of network partitions. Each is named after the pid of the process that injected it."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
from contextlib import suppress

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.component.processes import is_alive

TABLE = "flashblocks_drill"
NFT_S_MAX = 10.0

_table_numbers = itertools.count(1)


def new_table_name() -> str:
    """Return a name that no other partition has. One process may partition several clusters at once."""
    return f"{TABLE}_{os.getpid()}_{next(_table_numbers)}"


def run_nft(commands: str) -> str:
    """Run an nft script and return its output. Raises ClusterError with nft's message on failure."""
    try:
        done = subprocess.run(
            ["nft", "-f", "-"], input=commands, capture_output=True, text=True, timeout=NFT_S_MAX, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise ClusterError(f"nft: {error}") from None
    if done.returncode != 0:
        raise ClusterError(f"nft: {done.stderr.strip()}")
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
