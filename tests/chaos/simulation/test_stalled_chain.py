"""A long stall of the chain must not disqualify the groups that could end it."""

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import FaultPlan
from flashblocks.conductor.health import Readiness

NEVER = 1 << 40


def test_group_stays_ready_to_lead_while_its_head_grows_old_with_the_chain():
    outage = tuple(FaultPlan(4.0, faults.CRASH, f"sequencer-{number}", "conductor", 15.0, 0.0) for number in (0, 1))
    options = SimulationOptions(
        shape=ClusterShape(3, 1, 250, -70, 1.0, 0), schedule=outage, fork_s=NEVER, single_flashblock_from=NEVER
    )
    cluster = SimulatedCluster(0, options)
    seen = []

    def look():
        conductor, boost = (
            cluster.network.slots[f"sequencer-2/{each}"].component for each in ("conductor", "rollup-boost")
        )
        seen.append((boost.core.health.status, conductor.control.core.control.readiness))

    cluster.clock.after(18.5, None, look)
    assert cluster.run().report.violations == ()
    assert seen == [(503, Readiness.READY)]
