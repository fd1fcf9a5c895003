"""``flashblocks jaeger``: install Jaeger, or show a failover in it."""

import argparse

from flashblocks.actors.cluster.jaeger import JAEGER, find_jaeger
from flashblocks.cli.install.jaeger import install_jaeger
from flashblocks.cli.install.steps import run_installer
from flashblocks.cli.libraries import check_libraries
from flashblocks.cli.output import print_line

SUMMARIES = {
    "install": "install Jaeger from conda-forge, unless 'flashblocks up --jaeger' finds one",
    "demo": "install Jaeger if needed, start a cluster, kill its leader under load, and print links to the traces",
}


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the subcommands of ``flashblocks jaeger`` to *parser*."""
    verbs = parser.add_subparsers(dest="verb", required=True, metavar="install|demo", help="the operation to perform")
    for name, summary in SUMMARIES.items():
        verbs.add_parser(name, help=summary, description=summary)


def run(options: argparse.Namespace) -> int:
    """Install Jaeger if there is none. Then print its path, or show a failover until Ctrl-C."""
    run_installer(install_jaeger)
    if options.verb == "install":
        print_line(f"Jaeger is installed: {find_jaeger(JAEGER)[0]}")
        return 0
    check_libraries()
    from flashblocks.cli.failover_demo import show_failover

    show_failover()
    return 0
