"""The options with which ``load`` and ``audit`` send transactions to any node, from the user's own accounts."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from flashblocks.cli.output import CommandError, print_notice
from flashblocks.wire.forwarded_for import is_loopback

if TYPE_CHECKING:
    from flashblocks.chaos.clients.load import LoadOptions, LoadTarget

CANNOT_RUN_STATUS = 2


def add_key_options(parser: argparse.ArgumentParser | argparse._ArgumentGroup) -> None:
    """Add ``--key-file`` and ``--yes`` to *parser*."""
    parser.add_argument(
        "--key-file",
        type=Path,
        metavar="FILE",
        help="send from the funded accounts whose private keys are in this file, one per line (default: none)",
    )
    parser.add_argument("--yes", action="store_true", help="agree to the stated cost; required unless --rpc is local")


def confirm_load(options: argparse.Namespace, load: LoadOptions) -> LoadTarget:
    """Print what the load can spend, and return its target if the user has agreed or the node is on loopback."""
    from flashblocks.chaos.clients.load import LoadError
    from flashblocks.chaos.clients.remote_load import prepare_load, read_keys

    url = urlsplit(options.rpc)
    if url.scheme not in ("http", "https") or not url.hostname:
        raise CommandError("--rpc must be an http:// or https:// URL", CANNOT_RUN_STATUS)
    try:
        load.validate()
        streams = [options.stream] if options.stream else []
        target, statement = asyncio.run(prepare_load(options.rpc, streams, read_keys(options.key_file), load))
    except LoadError as error:
        raise CommandError(str(error), CANNOT_RUN_STATUS) from None
    print_notice(statement)
    if not options.yes and not is_loopback(url.hostname):
        raise CommandError(
            f"nothing was sent, because {url.hostname} is not local; add --yes to agree", CANNOT_RUN_STATUS
        )
    return target
