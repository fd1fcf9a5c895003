"""``flashblocks replace-host``: move the components of a lost or retiring host to another host."""

import argparse
from typing import Any

from flashblocks.cli.operation import add_operation_options, run_operation


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks replace-host`` to *parser*."""
    add_operation_options(parser)
    parser.add_argument("old", metavar="OLD", help="address of the host to replace, which may be lost or running")
    parser.add_argument("new", metavar="NEW", help="address of the replacement host, where Ray must be running")


def run(options: argparse.Namespace) -> int:
    """Replace the host, printing progress until its components are in sync."""
    from flashblocks.actors.operations.replace_host import replace_host

    return run_operation(
        options, "replace-host", lambda cluster: replace_host(cluster, options.old, options.new), _describe
    )


def _describe(result: dict[str, Any]) -> str:
    return f"{result['name']}: replaced {result['old']} with {result['new']}; update cluster.yaml to match"
