"""``flashblocks restore BACKUP --data-dir DIR``: make a data directory from a backup."""

import argparse
import shlex
from pathlib import Path
from typing import Any

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.cli.backup import describe_content
from flashblocks.cli.output import INTERRUPTED_STATUS, CommandError, print_json, print_line, print_notice


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks restore`` to *parser*."""
    parser.add_argument("backup", metavar="BACKUP", type=Path, help="a directory that 'flashblocks backup' wrote")
    parser.add_argument(
        "--data-dir", metavar="DIR", type=Path, required=True, help="a new or empty directory, for 'up --data-dir'"
    )
    parser.add_argument(
        "--address",
        metavar="RAY",
        help="restore on every host of the Ray cluster at this address, or 'auto' on a Ray host (default: only on this "
        "machine)",
    )
    parser.add_argument("--json", action="store_true", help="print the result as JSON; progress goes to stderr")


def run(options: argparse.Namespace) -> int:
    """Restore the backup and print how to start the cluster."""
    from flashblocks.actors.operations.restore import restore

    try:
        result = restore(options.backup, options.data_dir, options.address, print_notice)
    except (ClusterError, KeyboardInterrupt) as error:
        message = str(error) or "interrupted; run the command again"
        if options.json:
            print_json({"error": message})
        raise CommandError(message, 1 if isinstance(error, ClusterError) else INTERRUPTED_STATUS) from None
    result["command"] = _up_command(result, options.address)
    if options.json:
        print_notice(f"blocks and preconfirmations after block {result['number']} are not in the backup")
        print_json(result)
    else:
        print_line(_describe(result))
    return 0


def _up_command(result: dict[str, Any], address: str | None) -> str:
    words = ["flashblocks", "up", "--data-dir", result["data_dir"]]
    if address is not None:  # this machine may have no data directory from which `up` could read these
        words += ["--address", address, "--chain-id", result["chain_id"], "--block-time", result["block_time_s"]]
    return shlex.join(map(str, words))


def _describe(result: dict[str, Any]) -> str:
    hosts = f" on {', '.join(result['hosts'])}" if result["hosts"] else ""
    return "\n".join(
        [
            f"restored the backup to {result['data_dir']}{hosts}",
            *describe_content(result),
            "stop the original cluster, then start one of any size; add --skip-gap to continue at the current time:",
            f"  {result['command']}",
        ]
    )
