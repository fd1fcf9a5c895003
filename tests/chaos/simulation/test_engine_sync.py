"""A group that is far behind has its execution clients fetch the gap, instead of importing it through op-node."""

import pytest

from flashblocks.chaos.simulation import cluster as clusters
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterParts, ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import FaultPlan

NO_FORK = 10**6
DOWN_S = 10.0
BLOCKS_PER_S = 5


@pytest.mark.release
def test_gap_does_not_pass_through_op_node(monkeypatch):
    monkeypatch.setattr(clusters, "UPSTREAM_OP_NODE_SHARES", (0.0,))
    numbers_by_process = []

    def record_payloads(boost):
        numbers = []
        numbers_by_process.append(numbers)
        new_payload = boost.engine_server.methods["engine_newPayloadV4"]

        async def recording(payload, *rest):
            numbers.append(int(payload["blockNumber"], 16))
            return await new_payload(payload, *rest)

        boost.engine_server.methods["engine_newPayloadV4"] = recording

    options = SimulationOptions(
        shape=ClusterShape(3, 1, 200, -110, 1.0, 1),
        schedule=(FaultPlan(4.0, faults.CRASH, "sequencer-2", faults.GROUP, DOWN_S, 0.5),),
        fork_s=NO_FORK,
        single_flashblock_from=0,
    )
    run = SimulatedCluster(1, options, ClusterParts(patches={"rollup-boost": record_payloads})).run()
    assert run.report.violations == ()
    assert len(numbers_by_process) == 4
    assert min(numbers_by_process[-1]) > (4.0 + DOWN_S - 2) * BLOCKS_PER_S, "the restarted group got only recent blocks"
