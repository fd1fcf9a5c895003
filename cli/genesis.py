"""``flashblocks genesis``: print the development chain's genesis in op-geth's format."""

import argparse
import time

from flashblocks.actors.cluster.plan import UINT64_MAX, ClusterOptions
from flashblocks.actors.cluster.storage.data_directory import build_rollup_config
from flashblocks.cli.output import CommandError, print_json


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks genesis`` to *parser*."""
    parser.add_argument(
        "--chain-id", type=int, default=ClusterOptions().chain_id, metavar="ID", help="chain id of the genesis"
    )
    times = (
        ("--timestamp", None, "timestamp of block 0, in Unix seconds (default: now)"),
        ("--jovian-time", 0, "Jovian activation time, in Unix seconds (default: at genesis)"),
        ("--karst-time", None, "Karst activation time, in Unix seconds (default: same as Jovian)"),
        ("--lagoon-time", None, "Lagoon activation time, in Unix seconds (default: never)"),
        ("--denim-time", None, "activation time of Denim's 200 ms blocks, in Unix seconds (default: never)"),
    )
    for flag, default, text in times:
        parser.add_argument(flag, type=int, default=default, metavar="TIME", help=text)
    parser.add_argument("--rollup", action="store_true", help="print op-node's rollup.json instead of the genesis")
    parser.add_argument("--json", action="store_true", help="has no effect; the output is always JSON")


def run(options: argparse.Namespace) -> int:
    """Print the genesis."""
    from flashblocks.execution.block.genesis import default_genesis
    from flashblocks.execution.chain_spec import ChainSpec

    for name, value in vars(options).items():
        if value is not None and not 0 <= value <= UINT64_MAX:
            raise CommandError(f"--{name.replace('_', '-')} {value}: must be between 0 and {UINT64_MAX}")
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
