"""``flashblocks genesis``: print the development chain's genesis in op-geth's format."""

from __future__ import annotations

import argparse
import time

from flashblocks.actors.cluster.data_directory import build_rollup_config
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.cli.output import CommandError, print_json


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks genesis`` to *parser*."""
    parser.add_argument("--chain-id", type=int, default=ClusterOptions().chain_id, help="chain id")
    parser.add_argument("--timestamp", type=int, default=None, help="time of block 0 in seconds (default: now)")
    parser.add_argument("--jovian-time", type=int, default=0, help="when Jovian begins, in seconds (default: at once)")
    parser.add_argument("--karst-time", type=int, default=None, help="when Karst begins (default: with Jovian)")
    parser.add_argument("--lagoon-time", type=int, default=None, help="when Lagoon begins (default: never)")
    parser.add_argument(
        "--denim-time", type=int, default=None, help="when whole blocks every 200 ms begin (default: never)"
    )
    parser.add_argument("--rollup", action="store_true", help="print the chain's rollup.json instead, for an op-node")
    parser.add_argument("--json", action="store_true", help="for symmetry; the output is JSON anyway")


def run(options: argparse.Namespace) -> int:
    """Print the genesis."""
    from flashblocks.execution.block.genesis import default_genesis
    from flashblocks.execution.chain_spec import ChainSpec

    timestamp = int(time.time()) if options.timestamp is None else options.timestamp
    jovian = options.jovian_time
    karst = jovian if options.karst_time is None else options.karst_time
    genesis = default_genesis(
        chain_id=options.chain_id,
        timestamp=timestamp,
        jovian_time=jovian,
        karst_time=karst,
        lagoon_time=options.lagoon_time,
        denim_time=options.denim_time,
    )
    try:
        ChainSpec.from_genesis(genesis)
    except ValueError as error:
        raise CommandError(str(error)) from None
    print_json(build_rollup_config(genesis, ClusterOptions().slow_block_time_s) if options.rollup else genesis)
    return 0
