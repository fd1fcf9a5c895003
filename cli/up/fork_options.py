"""``flashblocks up --fork``: parses the fork options, forks the live chain and prints a summary."""

import argparse
import asyncio
import time
from ipaddress import ip_address
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.generated_accounts import generate_accounts, needs_secret_keys
from flashblocks.actors.cluster.plan import SINGLE_FLASHBLOCK_BLOCK_TIME_S
from flashblocks.actors.component.start_directory import absolute_path
from flashblocks.actors.component.urls import url_argument
from flashblocks.cli.output import CommandError, print_notice
from flashblocks.execution.accounts import FundedAccount
from flashblocks.wire.forwarded_for import is_loopback
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.pasted import HASH_BYTES, parse_block_number, parse_hex

CALLS_PER_S_MAX = 100_000.0
TAGS = ("latest", "safe", "finalized")


class ForkSetup(NamedTuple):
    """The fork to start with: a newly forked chain, or new endpoints for an existing fork."""

    chain_id: int
    forked: Any = None
    accounts: tuple[FundedAccount, ...] = ()
    urls: tuple[str, ...] = ()
    calls_per_s: float = 0.0
    """The cap for each host."""

    @property
    def block_time_s(self) -> float | None:
        """The block time that a new fork's genesis requires, if any."""
        return SINGLE_FLASHBLOCK_BLOCK_TIME_S if self.forked is not None and self.forked.single_flashblock else None

    def install(self, data_dir: Path) -> None:
        """Write the fork or its new endpoints into *data_dir*. Raise OSError or `ChainMismatch` on failure."""
        from flashblocks.actors.cluster.storage.forked_chain import install_fork, set_fork_endpoints

        if self.forked is not None:
            install_fork(data_dir, self.forked, self.accounts)
        set_fork_endpoints(data_dir, self.urls, self.calls_per_s)


def configure(parser: argparse.ArgumentParser) -> None:
    """Add the fork options to *parser*."""
    group = parser.add_argument_group("forking a live chain")
    group.add_argument(
        "--fork",
        metavar="URL",
        type=_parse_url,
        action="append",
        default=[],
        help="fork the live chain at this JSON-RPC URL, with its contracts and accounts; repeat to add fallback "
        "endpoints (default: no fork)",
    )
    group.add_argument(
        "--fork-block",
        metavar="NUMBER|HASH",
        type=_parse_block,
        default=None,
        help="block to fork from: a number, a hash, 'safe' or 'finalized' (default: latest)",
    )
    group.add_argument(
        "--fork-offline",
        action="store_true",
        help="use only the state cached by an earlier run; never contact the endpoint",
    )
    group.add_argument(
        "--fork-rate",
        metavar="CALLS",
        type=_parse_rate,
        default=0.0,
        help="maximum calls per second to the fork endpoints, from the whole cluster (default: as many as they accept)",
    )
    group.add_argument(
        "--fork-cache",
        metavar="DIR",
        type=Path,
        default=None,
        help="directory for cached fork state (default: ~/.cache/flashblocks/forks)",
    )


def prepare_fork(options: argparse.Namespace) -> ForkSetup | None:
    """Fork the live chain named in *options*; return None if no fork is requested.

    Raises:
        CommandError: If the options conflict or the chain cannot be forked.
    """
    if not options.fork and not options.fork_offline:
        if options.fork_block:
            raise CommandError("--fork-block requires --fork URL")
        return None
    _check_conflicting_options(options)
    from flashblocks.actors.cluster.storage.forked_chain import read_existing_genesis
    from flashblocks.actors.fork.bootstrap import ForkOptions, prepare_fork
    from flashblocks.actors.fork.endpoints import ForkFetchError, display_names
    from flashblocks.actors.fork.store import default_directory
    from flashblocks.cli.up.fork_progress import ForkProgress
    from flashblocks.fork.pinned_block import CannotFork

    urls = () if options.fork_offline else tuple(options.fork)
    # Only the processes of one host share a rate, so each host that may have a reader gets an equal part.
    host_rate = options.fork_rate / (1 if options.address is None else max(1, options.groups + options.rpc_nodes))
    existing = read_existing_genesis(options.data_dir)
    if existing is not None:
        if options.address is not None:
            raise CommandError(f"--fork: {options.data_dir} already holds a chain; start it without --fork")
        return ForkSetup(options.chain_id or int(existing["config"]["chainId"]), urls=urls, calls_per_s=host_rate)
    try:
        directory = absolute_path(options.fork_cache or default_directory())
    except RuntimeError:
        raise CommandError("--fork: this user has no home directory for the cache; pass --fork-cache DIR") from None
    wanted = ForkOptions(
        urls=urls,
        block=options.fork_block or "",
        chain_id=options.chain_id,
        calls_per_s=options.fork_rate,
        offline=options.fork_offline,
        single_flashblock=None if options.block_time is None else options.block_time == SINGLE_FLASHBLOCK_BLOCK_TIME_S,
        needs_secret_keys=needs_secret_keys(
            options.host,
            is_multi_host=options.address is not None,
            is_for_tests=options.rewindable or options.insecure_dev_access,
        ),
        directory=directory,
    )
    if options.address is not None and any(is_loopback(urlsplit(url).hostname or "") for url in urls):
        print_notice("--fork: each host contacts the endpoint itself, so a loopback address differs between hosts")
    block = f"block {options.fork_block}" if options.fork_block else "the latest block"
    print_notice(f"reading {block} from {', '.join(display_names(urls)) or str(wanted.directory)} …")
    generated = generate_accounts()
    fresh = [account.address for account in generated]
    try:
        forked = asyncio.run(prepare_fork(wanted, int(time.time()), fresh, observer=ForkProgress()))
    except (ForkFetchError, CannotFork) as error:
        raise CommandError(f"--fork: {error}") from None
    except OSError as error:
        raise CommandError(f"--fork: {wanted.directory}: {error.strerror}") from None
    if forked.single_flashblock and options.block_time is None:
        print_notice("the live chain has a block every 200 ms, and so has the fork (see --block-time)")
    if forked.single_flashblock and "lagoon" in forked.block.forks:
        print_notice("the live chain is at Lagoon, but a fork with 200 ms blocks stays at Karst")
    accounts = generated if len(forked.usable_accounts) < len(generated) else ()
    return ForkSetup(int(forked.genesis["config"]["chainId"]), forked, accounts, urls, host_rate)


def format_fork_summary(endpoints: Endpoints) -> list[str]:
    """Return output lines that describe the fork, or none if the chain is not a fork."""
    forked = endpoints.forked
    if forked is None:
        return []
    lines = [
        "Fork",
        f"  block      {forked.number} of chain {forked.chain_id}",
        f"  hash       {forked.hash}",
        f"  cache      {forked.directory}",
        "  get funds  cast rpc anvil_setBalance ADDRESS WEI, or anvil_impersonateAccount",
    ]
    if endpoints.chain_id == forked.chain_id:
        lines.append("  warning    same id as the live chain: what you sign here is valid there too")
        lines.append("             (see --chain-id)")
    else:
        lines.append(f"  chain id   {endpoints.chain_id}; to have the live id, fork with --chain-id {forked.chain_id}")
        lines.append("  warning    a permit that you sign here may also be valid on the live chain")
    return lines


def _check_conflicting_options(options: argparse.Namespace) -> None:
    for name in ("genesis", "alloc"):
        if getattr(options, name) is not None:
            raise CommandError(f"--fork cannot be combined with --{name}")
    if "denim" in dict(options.upgrade):
        raise CommandError(
            "--fork: the live chain lacks the contract that a Denim upgrade needs; use --block-time 0.2 instead"
        )
    for component in ("op_node", "fallback_el", "builder"):
        if getattr(options, component):
            flag = component.replace("_", "-")
            raise CommandError(
                f"--{flag} cannot be used with --fork: it needs the whole state, and a fork has only part"
            )


def _parse_url(text: str) -> str:
    """Parse an endpoint URL, tolerating the quotes of an .env file and a missing scheme.

    Error messages do not echo the URL, because it may contain an API key.
    """
    text = url_argument(text.strip().strip("\"'"))
    if not text:
        raise argparse.ArgumentTypeError("the URL is empty; is the variable set that should contain it?")
    scheme, host = _scheme_and_host(text if "://" in text else f"//{text}")
    if scheme in ("ws", "wss"):
        raise argparse.ArgumentTypeError(f"{scheme}:// is a WebSocket URL; use the endpoint's http{scheme[2:]}:// URL")
    if not host or scheme not in ("", "http", "https"):
        raise argparse.ArgumentTypeError("expected http://… or https://…")
    return text if scheme else f"{'http' if _is_ip_or_localhost(host) else 'https'}://{text}"


def _scheme_and_host(url: str) -> tuple[str, str]:
    """Return the scheme and host of *url*. The host is empty if it is missing or the URL is malformed."""
    try:
        parts = urlsplit(url)
        return parts.scheme.lower(), "" if parts.port == 0 else parts.hostname or ""
    except ValueError:  # unclosed bracket or invalid port
        return "", ""


def _is_ip_or_localhost(host: str) -> bool:
    """Return whether *host* is an IP address or localhost, and so probably not a hosted provider."""
    try:
        ip_address(host)
    except ValueError:
        return host == "localhost"
    return True


def _parse_block(text: str) -> str:
    text = text.strip().strip("\"'").replace("_", "").replace(",", "")
    if text in TAGS:
        return "" if text == "latest" else text
    if block_hash := parse_hex(text, [HASH_BYTES]):
        return data(block_hash)
    if (number := parse_block_number(text)) is not None:
        return str(number)
    raise argparse.ArgumentTypeError(
        f"expected a block number, a 32-byte hash, or one of {', '.join(TAGS)}; got {text!r}"
    )


def _parse_rate(text: str) -> float:
    try:
        rate = float(text)
    except ValueError:
        rate = -1.0
    if not 0 < rate <= CALLS_PER_S_MAX:
        raise argparse.ArgumentTypeError(f"expected a number above 0, got {text!r}")
    return rate
