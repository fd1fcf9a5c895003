"""``flashblocks backup DEST``: copy a running chain from a follower, and verify the copy."""

import argparse
import time
from pathlib import Path
from typing import Any

from flashblocks.cli.operation import add_operation_options, run_operation


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks backup`` to *parser*."""
    parser.add_argument("destination", metavar="DEST", type=Path, help="a new or empty directory on this machine")
    parser.add_argument(
        "--include-secrets",
        action="store_true",
        help="also copy the JWT secret and the Raft password; otherwise a restored cluster generates new ones",
    )
    add_operation_options(parser)


def run(options: argparse.Namespace) -> int:
    """Take the backup and print what it holds."""
    from flashblocks.actors.operations.backup import back_up

    return run_operation(
        options,
        "backup",
        lambda cluster: back_up(cluster, options.destination.absolute(), include_secrets=options.include_secrets),
        _describe,
        is_read_only=True,
    )


def _describe(result: dict[str, Any]) -> str:
    done = f"verified backup in {result['path']} ({result['size_bytes'] / 2**20:.1f} MiB, from {result['source']})"
    return "\n".join([done, *describe_content(result)])


def describe_content(summary: dict[str, Any]) -> list[str]:
    """Return lines that say which blocks and secrets a backup has, and what it lacks."""
    at = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(summary["timestamp"]))
    pruned = "; earlier blocks were pruned" if summary["pruned"] else ""
    secrets = summary["secrets"]
    return [
        f"it has blocks {summary['earliest']} to {summary['number']} ({at}){pruned}",
        "later blocks and preconfirmations are not in it, nor are queued transactions and operator switches",
        f"secrets are included, unencrypted and readable only by you: {', '.join(secrets)}"
        if secrets
        else "no secrets are included; a restored cluster generates new ones",
    ]
