"""Compares a multi-host cluster with the hosts that exist now: what one loss would stop, and what is unused."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.placement import EDGE, SEQUENCER, Host, Placement, resize_placement
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.size import ClusterSize, resized_options

EDGE_HOSTS_MIN = 2  # for a service to survive the loss of one


def describe_placement(
    endpoints: Endpoints, voters: Collection[str] | None = None, silent: Collection[str] = ()
) -> list[str]:
    """Return a warning for each service that the loss of one host would stop, and then those about unused hosts.

    Args:
        voters: The names of the groups that vote; None for all.
        silent: The names of the actors that do not respond.
    """
    if not endpoints.hosts:
        return []
    lost = {host.address for host in endpoints.hosts if not host.alive}
    running = [
        each for each in endpoints.components() if each.actor_name not in silent and each.process.host not in lost
    ]
    voters = voters or [group.name for group in endpoints.groups]
    votes = Counter(each.process.host for each in running if each.component == "conductor" and each.instance in voters)
    quorum = len(voters) // 2 + 1
    lines = []
    if fatal := [address for address, count in votes.items() if votes.total() - count < quorum <= votes.total()]:
        where = ", ".join(f"{count} on {address}" for address, count in votes.items())
        lines.append(
            f"losing {' or '.join(fatal)} alone would lose the quorum of {quorum} and halt the chain until that host "
            f"returns; running voters: {where}"
        )
    for kind, effect in (("rpc-node", "all RPC"), ("websocket-proxy", "the stream of flashblocks")):
        if len(hosts := {each.process.host for each in running if each.component == kind}) == 1:
            lines.append(f"losing {hosts.pop()} would end {effect}, because no other live host has any {kind}")
    lines += (
        f"losing {each.host} would end the simulated L1, without which the external op-nodes halt the chain"
        for each in endpoints.others
        if each.name == "l1" and each.host not in lost
    )
    return [f"WARNING: {line}" for line in (*lines, *endpoints.unused_hosts)]


def describe_unused_hosts(options: ClusterOptions, placement: Placement, hosts: Sequence[Host]) -> list[str]:
    """Name the live *hosts* with which the cluster would survive more losses, and the commands that use them."""
    live = {host.address for host in hosts}
    if lost := [address for address in placement.hosts() if address not in live]:  # `scale` would wait for those
        return list(_describe_spares(options, placement, hosts, lost[0]))
    return [*_describe_shared_hosts(options, placement, hosts), *_describe_unused_edges(options, placement, hosts)]


def _command(options: ClusterOptions, arguments: str) -> str:
    return f"flashblocks {arguments}" + ("" if options.is_default else f" --name {options.name}")


def _describe_spares(options: ClusterOptions, placement: Placement, hosts: Sequence[Host], lost: str) -> Iterator[str]:
    role = SEQUENCER if lost in placement.groups else EDGE
    if spares := [host.address for host in hosts if getattr(host, role) and host.address not in placement.hosts()]:
        remedy = _command(options, f"replace-host {lost} {spares[0]}")
        yield f"nothing runs on {', '.join(spares)}; if {lost} will not return, run: {remedy}"


def _describe_unused_edges(options: ClusterOptions, placement: Placement, hosts: Sequence[Host]) -> Iterator[str]:
    edges = [host.address for host in hosts if host.edge]
    for flag, kind, placed in (
        ("--rpc-nodes", "rpc-node", placement.rpc_nodes),
        ("--proxies", "websocket-proxy", placement.proxies),
    ):
        unused = [address for address in edges if address not in placed]
        wanted = max(0, EDGE_HOSTS_MIN - sum(address in placed for address in edges))
        if placed and (added := unused[:wanted]):
            remedy = _command(options, f"scale {flag} {len(placed) + len(added)}")
            yield f"no {kind} runs on {', '.join(added)}; to add one there, run: {remedy}"


def _describe_shared_hosts(options: ClusterOptions, placement: Placement, hosts: Sequence[Host]) -> Iterator[str]:
    def regrown(kept: int) -> tuple[str, ...]:
        smaller = msgspec.structs.replace(placement, groups=placement.groups[:kept])
        return resize_placement(smaller, hosts, **options.counts).groups

    def loads(groups: Sequence[str]) -> list[int]:
        return sorted(Counter(groups).values(), reverse=True)

    # `scale` removes the last groups, and adds each new one to the host that has the fewest.
    kept = min(range(options.groups, 0, -1), key=lambda count: loads(regrown(count)))
    if kept == options.groups:
        return
    unused = [host.address for host in hosts if host.sequencer and host.address not in placement.groups]
    problem = "the groups are spread unevenly over the hosts"
    if unused:
        problem = f"no group runs on {', '.join(unused)}, while groups share a host"
    try:
        resized_options(options, ClusterSize(groups=kept, proxies=options.proxies, rpc_nodes=options.rpc_nodes))
    except ClusterError:  # because of external binaries
        pairs = enumerate(zip(placement.groups, regrown(kept), strict=True))
        moves = ", ".join(f"sequencer-{index}/ from {old} to {new}" for index, (old, new) in pairs if old != new)
        yield f"{problem}; to move them, run `{_command(options, 'down')}`, move {moves}, and run `up` again"
    else:
        remedy = " && ".join(_command(options, f"scale --groups {count}") for count in (kept, options.groups))
        yield f"{problem}; to move them while the chain runs, run: {remedy}"
