"""``flashblocks scale``: change the number of groups, proxies and rpc-nodes of a running cluster."""

import argparse
from typing import Any

from flashblocks.cli.operation import add_operation_options, check_timeout, run_operation

SYNC_S_MAX = 600.0
COUNTS = {
    "groups": "number of sequencer groups; a new one syncs before it votes",
    "proxies": "number of websocket-proxies",
    "rpc_nodes": "number of rpc-nodes",
}


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks scale`` to *parser*."""
    parser.epilog = (
        "The highest-numbered instances are removed first, with their data; their clients must connect to another. "
        "Without a count, the command shows the current size."
    )
    for kind, text in COUNTS.items():
        parser.add_argument(f"--{kind.replace('_', '-')}", type=int, metavar="N", help=f"{text} (default: unchanged)")
    parser.add_argument(
        "--timeout",
        type=float,
        default=SYNC_S_MAX,
        metavar="S",
        help="seconds to wait for each new group, proxy or rpc-node; a group may take longer while its sync advances",
    )
    add_operation_options(parser)


def run(options: argparse.Namespace) -> int:
    """Scale the cluster and print its size."""
    from flashblocks.actors.operations.scale import scale

    check_timeout(options.timeout)
    counts = {kind: count for kind in COUNTS if (count := getattr(options, kind)) is not None}
    return run_operation(options, "scale", lambda cluster: scale(cluster, counts, options.timeout), describe)


def format_size(groups: int, proxies: int, rpc_nodes: int) -> str:
    """Return a size in the form of the options that give it."""
    return f"--groups {groups} --proxies {proxies} --rpc-nodes {rpc_nodes}"


def describe(result: dict[str, Any]) -> str:
    """Format the result of `scale`, with advice on an unfinished or even number of groups."""
    size, before = (format_size(*(counts[kind] for kind in COUNTS)) for counts in (result, result["before"]))
    lines = [f"the cluster has {size}" if size == before else f"scaled from {before} to {size}"]
    groups = result["groups"]
    voting = f"{result['voters']} of the {groups} groups vote"
    if result["unfinished"]:
        lines.append(f"a scale is unfinished, and {voting}; finish it with `flashblocks scale --groups N`")
    elif result["joining_groups"]:
        lines.append(f"only {voting}; `flashblocks scale --groups {groups}` makes them all voters")
    elif groups % 2 == 0 and groups != result["before"]["groups"]:
        lines.append(f"{groups} groups survive no more failures than {groups - 1}; an odd number is better")
    return "\n".join(lines)
