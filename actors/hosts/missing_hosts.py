"""Decides which hosts ``flashblocks up --wait`` still waits for."""

from collections.abc import Collection, Sequence

from flashblocks.actors.cluster.placement import EDGE, Host
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.storage.stored_cluster import EDGE_FLAGS, StoredCluster


def describe_missing_hosts(
    hosts: Sequence[Host], options: ClusterOptions, omitted: Collection[str], stored: StoredCluster
) -> str:
    """Describe the hosts that the cluster needs besides *hosts*, on which *stored* was found; "" if there are none.

    A new cluster needs one host per group, and the edge hosts. A stored one needs the hosts that it ran on.

    Args:
        omitted: The fields of *options* that the operator did not choose.
    """
    groups = stored.size.size.groups if stored.size and "groups" in (*omitted, *stored.found) else options.groups
    sequencers = _count(groups - sum(host.sequencer for host in hosts), "a sequencer host", "sequencer hosts")
    expected_edges = max((host.edge_hosts for host in hosts), default=1)
    edges = _count(expected_edges - sum(host.edge for host in hosts), "an edge host", "edge hosts")
    placement = stored.size and stored.size.placement
    if not placement or groups != len(placement.groups):
        return " and ".join(filter(None, (sequencers, edges)))
    live = {host.address for host in hosts}
    missing = []
    for index, address in enumerate(placement.groups):
        has_data = index in stored.joined_groups
        if address not in live and (sequencers or not has_data):  # otherwise, its address has changed
            missing.append(address)
        elif not has_data:  # an operator may have moved the data to a host that is still to come
            missing.append(sequencers)
    if edges or placement.keeper_kind != EDGE:  # otherwise, new edge hosts have replaced the absent ones
        missing += (address for address in placement.hosts() if address not in (*live, *placement.groups))
    if any(field not in omitted and options.counts[field] > len(getattr(placement, field)) for field in EDGE_FLAGS):
        missing.append(edges)
    return " and ".join(filter(None, dict.fromkeys(missing)))


def _count(number: int, one: str, several: str) -> str:
    return "" if number < 1 else one if number == 1 else f"{number} {several}"
