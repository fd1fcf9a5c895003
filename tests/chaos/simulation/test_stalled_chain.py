"""A leader that stalls the chain or its stream is replaced, however long the stall has lasted."""

import pytest

from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import FaultPlan
from flashblocks.conductor.health import Readiness
from flashblocks.rollup_boost.events import ExecutionModeSetEvent
from flashblocks.rollup_boost.selection import ExecutionMode

pytestmark = pytest.mark.extended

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


def test_leader_of_200_ms_blocks_is_replaced_when_its_builder_is_disabled():
    options = SimulationOptions(
        shape=ClusterShape(3, 2, 200, -110, 5.0, 0), schedule=(), fork_s=NEVER, single_flashblock_from=0
    )
    cluster = SimulatedCluster(0, options)
    slots = cluster.network.slots
    leaders = []

    def switch(mode):
        groups = (f"sequencer-{number}" for number in range(3))
        leaders.extend(each for each in groups if slots[f"{each}/conductor"].component.control.core.epoch is not None)
        boost = slots[f"{leaders[0]}/rollup-boost"].component
        boost.core.step(ExecutionModeSetEvent(mode), boost.core.context.now)

    cluster.clock.after(3.0, None, lambda: switch(ExecutionMode.DISABLED))
    cluster.clock.after(5.0, None, lambda: switch(ExecutionMode.ENABLED))
    assert cluster.run().report.violations == ()
    before, after = leaders
    assert after != before
