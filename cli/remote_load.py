"""What ``load`` and ``audit`` share: the URLs of any node, the accounts that send to it, and the exit statuses."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from flashblocks.cli.discovery import is_url
from flashblocks.cli.output import CommandError, is_output_lost, print_notice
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


def check_urls(options: argparse.Namespace) -> None:
    """Raise `CommandError` unless ``--rpc`` and ``--stream`` are usable, without quoting them: they may hold a key."""
    for option, url, schemes in (
        ("--rpc", options.rpc, ("http", "https")),
        ("--stream", options.stream, ("ws", "wss")),
    ):
        if url is not None and not is_url(url, schemes):
            article = "an" if option == "--rpc" else "a"
            raise CommandError(f"{option} must be {article} {schemes[0]}:// or {schemes[1]}:// URL", CANNOT_RUN_STATUS)


def exit_status(verdict: str) -> int:
    """Return the exit status for a verdict. A pass that nobody could read counts as inconclusive."""
    from flashblocks.chaos.checking.evidence import EXIT_STATUSES

    return EXIT_STATUSES[verdict] or (CANNOT_RUN_STATUS if is_output_lost() else 0)


def confirm_load(options: argparse.Namespace, load: LoadOptions) -> LoadTarget:
    """Print what the load can spend, and return its target if the user has agreed or the node is on loopback."""
    from flashblocks.chaos.clients.load import LoadError
    from flashblocks.chaos.clients.remote_load import prepare_load, read_keys

    host = urlsplit(options.rpc).hostname or ""
    try:
        load.validate()
        streams = [options.stream] if options.stream else []
        target, statement = asyncio.run(prepare_load(options.rpc, streams, read_keys(options.key_file), load))
    except LoadError as error:
        raise CommandError(str(error), CANNOT_RUN_STATUS) from None
    print_notice(statement)
    if not options.yes and not is_loopback(host):
        raise CommandError(f"nothing was sent, because {host} is not local; add --yes to agree", CANNOT_RUN_STATUS)
    return target
