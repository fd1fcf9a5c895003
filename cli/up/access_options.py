"""The options of ``flashblocks up`` that decide who reaches a cluster, and the notices that report the outcome."""

import argparse

from flashblocks.actors.cluster.container import default_gateways
from flashblocks.actors.cluster.plan import ClusterOptions, DevAccess
from flashblocks.actors.component.command_line import StoreList
from flashblocks.wire.forwarded_for import AddressAllowlist, is_loopback


def configure(group: argparse._ArgumentGroup, defaults: ClusterOptions) -> None:
    """Add the network access options to *group*."""
    group.add_argument(
        "--host",
        default=defaults.host,
        help="address on which the RPC nodes, proxies and ingresses listen, where 0.0.0.0 is every IPv4 address, and "
        ":: every IPv4 and IPv6 address; all other components stay on loopback",
    )
    group.add_argument(
        "--trusted-proxy-addresses",
        action=StoreList,
        type=_parse_addresses,
        default=defaults.trusted_proxy_addresses,
        metavar="A,B",
        help="IP addresses or networks of reverse proxies: their X-Forwarded-For is trusted, and they need a JWT for "
        "admin and development methods (default: none, but the header is trusted from loopback)",
    )
    group.add_argument(
        "--operator-addresses",
        action=StoreList,
        type=_parse_addresses,
        default=defaults.operator_addresses,
        metavar="A,B",
        help="remote IP addresses or networks that may call admin methods without a JWT (default: none)",
    )
    group.add_argument(
        "--idle-timeout",
        type=int,
        default=defaults.idle_timeout_s,
        metavar="S",
        help="seconds after which the RPC nodes and ingresses close an idle connection; keep it above a load "
        "balancer's",
    )
    group.add_argument(
        "--allow-faults",
        action="store_true",
        help="with --address, let holders of the JWT secret inject faults of hosts, links, clocks and disks, until "
        "the cluster stops; a single machine always allows them",
    )
    development = group.add_mutually_exclusive_group()
    development.add_argument(
        "--no-dev-methods",
        action="store_true",
        help="turn off anvil_setBalance, impersonation and the unlocked accounts, which are otherwise on when --host "
        "is loopback",
    )
    development.add_argument(
        "--insecure-dev-access",
        action="store_true",
        help="open the unlocked accounts, the development methods and the live page with its fault controls to anyone "
        "who reaches --host",
    )
    group.add_argument(
        "--gateway-dev-access",
        action="store_true",
        help="open them only to local programs, the default gateway and --operator-addresses, as the container does; "
        "--no-dev-methods and --insecure-dev-access override this",
    )


def read_dev_access(options: argparse.Namespace) -> DevAccess:
    """Return who may call the development methods."""
    if options.insecure_dev_access:
        return "open"
    if options.no_dev_methods:
        return "off"
    return "operators" if options.gateway_dev_access else "local"


def read_operator_addresses(options: argparse.Namespace) -> tuple[str, ...]:
    """Return the remote addresses that need no JWT."""
    gateways = default_gateways() if read_dev_access(options) == "operators" else ()
    return (*gateways, *options.operator_addresses)


def _parse_addresses(text: str) -> tuple[str, ...]:
    named = tuple(part.strip() for part in text.split(",") if part.strip())
    try:
        AddressAllowlist(named)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    return named


def format_development_access(options: argparse.Namespace) -> list[str]:
    """Return the lines that say who may call the development methods, or none if they are off."""
    if options.insecure_dev_access:
        page = "" if options.no_page else ", and kill components from the live page"
        return [
            f"WARNING: development methods are on for anyone who can reach {options.host} (--insecure-dev-access): "
            f"they can set balances and act as any account{page}"
        ]
    if read_dev_access(options) == "operators":
        callers = ", ".join(("local programs", *read_operator_addresses(options)))
        return [f"development methods are on for {callers}; --operator-addresses adds other callers"]
    can_change_state = options.address is None and is_loopback(options.host) and not options.no_dev_methods
    if options.rpc_nodes == 0 or not (can_change_state or options.rewindable):
        return []
    if options.rewindable:
        lines = ["local programs may call anvil's test methods, such as evm_revert"]
    else:
        lines = ["local programs may call anvil_setBalance; --dev adds snapshots, mining and time"]
    if options.trusted_proxy_addresses:
        lines.append(f"the reverse proxy at {', '.join(options.trusted_proxy_addresses)} needs a JWT for that")
    elif options.data_dir or options.address:  # a chain that is kept is likely to be served to others
        lines.append("so may a reverse proxy's users, unless --trusted-proxy-addresses names it")
    return lines
