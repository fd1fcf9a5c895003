"""``flashblocks rollout``: restart or upgrade a running cluster without stopping the chain."""

import argparse
import os
from typing import Any

from flashblocks.cli.operation import add_operation_options, check_timeout, run_operation
from flashblocks.cli.output import CommandError

TIMEOUT_S_DEFAULT = 120.0


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks rollout`` to *parser*."""
    add_operation_options(parser)
    parser.add_argument(
        "--python",
        metavar="PATH",
        help="Python interpreter of the installation to move to, at the same path on every host "
        "(default: each component stays with its installation; after 'ray up', that has the new code)",
    )
    parser.add_argument(
        "--timeout",
        metavar="SECONDS",
        type=float,
        default=TIMEOUT_S_DEFAULT,
        help="how long a restarted group or component may stay unhealthy without making progress",
    )


def run(options: argparse.Namespace) -> int:
    """Restart every group and edge component in turn, printing progress."""
    from flashblocks.actors.operations.rollout import Rollout

    check_timeout(options.timeout)
    if options.python == "":
        raise CommandError("--python: the path is empty", 2)
    # Symbolic links stay unresolved: a virtual environment's interpreter is a link to the system's.
    python = "" if options.python is None else os.path.abspath(os.path.expanduser(options.python))
    return run_operation(options, "rollout", lambda cluster: Rollout(cluster, python, options.timeout).run(), _describe)


def _describe(result: dict[str, Any]) -> str:
    lines = [f"{result['name']}: restarted {', '.join(result['restarted']) or 'nothing'} in {result['took_s']:.0f} s"]
    if result["skipped"]:
        lines.append(f"already running from {result['python']}: {', '.join(result['skipped'])}")
    if result["python"] != result["previous_python"]:
        lines.append(f"to roll back: flashblocks rollout --python {result['previous_python']}")
    return "\n".join(lines)
