"""``flashblocks env``: print the environment variables with which Ray's client and CLI reach a running cluster."""

import argparse
import shlex

from flashblocks.actors.local.ray_access import RayAccessError, request_access
from flashblocks.cli.discovery import add_name_option, find_cluster, load_endpoints
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice

EPILOG = """Run eval "$(flashblocks env)". Then ray.init(namespace="flashblocks") connects, and
ray.get_actor("sequencer-0/conductor") returns an actor. 'ray status' and 'ray list actors' also need a cluster that was
started with --dashboard. The output names the token's file, never the token."""


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks env`` to *parser*."""
    parser.epilog = EPILOG
    add_name_option(parser)
    parser.add_argument("--json", action="store_true", help="print the variables as one JSON object")


def run(options: argparse.Namespace) -> int:
    """Print the variables as shell commands or as JSON."""
    directory = find_cluster(options.name)
    try:
        variables = request_access(directory)
    except RayAccessError as error:
        raise CommandError(str(error)) from None
    if directory.is_multi_host():
        print_notice("'ray list' needs a Ray head that was started with: flashblocks ray start --head --dashboard")
    elif (ray := load_endpoints(directory).ray) is None or not ray.dashboard:
        print_notice("'ray list' and 'ray status' need a cluster that was started with: flashblocks up --dashboard")
    if options.json:
        print_json({name: value for name, value in variables.items() if value is not None})
        return 0
    for name, value in variables.items():
        print_line(f"unset {name};" if value is None else f"export {name}={shlex.quote(value)};")
    return 0
