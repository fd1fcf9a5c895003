"""A real Ray cluster of minimal components."""

import time

from flashblocks.actors.cluster.plan import Addresses, ClusterOptions, ComponentPlan
from flashblocks.actors.cluster.run_directory import claim_name
from flashblocks.actors.local.start import LaunchSpec, LocalClusterHandle, launch, write_state
from tests.support.ports import free_ports


def start_tiny_cluster(name: str, count: int = 2) -> LocalClusterHandle:
    claim = claim_name(name)
    data = claim.directory.temporary_data
    data.mkdir()
    ports = free_ports(count)
    plan = [
        ComponentPlan(
            component="tiny_component:Tiny",
            instance=f"tiny-{index}",
            group=index,
            settings={"port": port, "group": index, "data_dir": str(data / f"tiny-{index}")},
            addresses=Addresses(rpc=f"http://127.0.0.1:{port}"),
        )
        for index, port in enumerate(ports)
    ]
    write_state(claim, data, True, ports)
    spec = LaunchSpec(
        options=ClusterOptions(name=name), plan=plan, data_dir=str(data), command_at=time.time(), prepare_chain=False
    )
    started = launch(claim, spec)
    claim.release()
    return started
