"""`up --wait` waits for one host per group of a new cluster, and for the hosts that a stored one ran on."""

import pytest

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.size import ClusterSize, StoredSize
from flashblocks.actors.cluster.storage.stored_cluster import StoredCluster
from flashblocks.actors.hosts.missing_hosts import describe_missing_hosts

SIZES = ("groups", "proxies", "rpc_nodes", "ingresses")


def hosts_of(names: str, edge_hosts: int = 1) -> list[Host]:
    """Return a sequencer host for each lower-case letter, and an edge host for each capital."""
    return [Host(address=n, sequencer=n.islower(), edge=n.isupper(), edge_hosts=edge_hosts) for n in names]


def missing(ran_on: str, present: str, with_data: str = "012", edge_hosts: int = 1, **chosen: int) -> str:
    """Return what three stored groups wait for, of which the hosts that are *present* have those in *with_data*."""
    options = ClusterOptions(groups=3)
    placement = place_components(hosts_of(ran_on), **options.counts)
    stored = StoredCluster(
        size=StoredSize(revision=0, size=ClusterSize.of(options), placement=placement),
        found={"groups": 3} if with_data else {},
        joined_groups=frozenset(map(int, with_data)),
    )
    omitted = [field for field in SIZES if field not in chosen]
    return describe_missing_hosts(hosts_of(present, edge_hosts), ClusterOptions(**chosen), omitted, stored)


@pytest.mark.parametrize(
    ("present", "edge_hosts", "expected"),
    [
        ("abcdeX", 1, ""),
        ("abc", 1, "2 sequencer hosts and an edge host"),
        ("abcdX", 1, "a sequencer host"),
        ("abcdeX", 2, "an edge host"),
    ],
)
def test_new_cluster_waits_for_a_host_per_group_and_every_edge_host(present, edge_hosts, expected) -> None:
    assert describe_missing_hosts(hosts_of(present, edge_hosts), ClusterOptions(), SIZES, StoredCluster()) == expected


@pytest.mark.parametrize("ran_on", ["abcX", "aX", "ab"])
def test_stored_cluster_needs_only_the_hosts_that_it_ran_on(ran_on: str) -> None:
    assert missing(ran_on, ran_on, edge_hosts=2) == ""
    assert missing(ran_on, ran_on, groups=5) == ""  # that option is ignored


def test_other_hosts_do_not_end_the_wait_for_one_with_data() -> None:
    assert missing("abcX", "abdeX", with_data="01") == "c"
    assert missing("aX", "bY", with_data="", edge_hosts=2) == "a and X"
    assert missing("aX", "aX", with_data="0") == "2 sequencer hosts"  # the operator has moved two directories


def test_hosts_may_have_new_addresses_or_empty_disks() -> None:
    assert missing("abcX", "defY") == ""
    assert missing("abcX", "abcX", with_data="01") == ""


def test_new_edge_services_wait_for_the_new_edge_host() -> None:
    assert missing("abcX", "abcX", edge_hosts=2, rpc_nodes=2) == "an edge host"
