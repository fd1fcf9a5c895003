"""op-conductor-ops.toml has the structure that op-conductor-ops expects."""

import tomllib
from pathlib import Path

from flashblocks.actors.cluster.endpoints import describe_endpoints
from flashblocks.actors.cluster.operator_config import operator_config
from flashblocks.actors.cluster.plan import ClusterOptions, build_plan
from flashblocks.actors.cluster.ports import cluster_ports


def test_config_lists_every_sequencer_in_op_conductor_ops_format() -> None:
    options = ClusterOptions(name="my.net", groups=2, proxies=1)
    plan = build_plan(options, cluster_ports(groups=2, proxies=1, rpc_nodes=1, ingresses=1), Path("/data"))
    pids = {each.actor_name: 1 for each in plan}
    found = tomllib.loads(
        operator_config(describe_endpoints(options, plan, pids=pids, restarts={}, data_dir=Path("/data"), chain={}))
    )
    assert found == {
        "networks": {"my.net": {"sequencers": ["sequencer-0", "sequencer-1"]}},
        "sequencers": {
            f"sequencer-{group}": {
                "raft_addr": f"127.0.0.1:{5050 + 100 * group}",
                "conductor_rpc_url": f"http://127.0.0.1:{8547 + 100 * group}",
                "node_rpc_url": f"http://127.0.0.1:{9545 + 100 * group}",
                "rollup_boost_debug_rpc_url": f"http://127.0.0.1:{5555 + 100 * group}",
                "voting": True,
            }
            for group in (0, 1)
        },
    }
    conductor = next(each for each in plan if each.actor_name == "sequencer-1/conductor")
    assert conductor.settings["raft_peers"]["sequencer-1"] == found["sequencers"]["sequencer-1"]["raft_addr"]
