"""The specification of an example cluster on several hosts."""

from flashblocks.actors.cluster.placement import Host, place_components
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.hosts.spec import ClusterSpec

HOSTS = [
    Host(address="10.0.0.1", head=True),
    *(Host(address=f"10.0.0.1{index}", sequencer=True) for index in range(5)),
    Host(address="10.0.0.21", edge=True),
]


def cluster_spec(**changes: object) -> ClusterSpec:
    placement = place_components(HOSTS, groups=5, proxies=2, rpc_nodes=1, ingresses=1)
    values = {
        "marker": "00ff",
        "options": ClusterOptions(name="x"),
        "placement": placement,
        "run_dir": "/tmp/run/x",
        "data_dir": "/tmp/run/x/data",
        "temporary_data": True,
        "ray_address": "10.0.0.1:6379",
        "command_at": 0.0,
        **changes,
    }
    return ClusterSpec(**values)  # type: ignore[arg-type]
