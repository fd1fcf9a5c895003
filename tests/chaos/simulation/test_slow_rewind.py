"""A rewind that takes the engine longer than any timeout is sent once, and nothing is built until it is done."""

import asyncio

import pytest

from flashblocks.actors.rollup_boost.clients import NO_RESPONSE_ERROR_CODE
from flashblocks.chaos.simulation import cluster as clusters
from flashblocks.chaos.simulation import components
from flashblocks.chaos.simulation import schedule as faults
from flashblocks.chaos.simulation.cluster import ClusterParts, ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.evaluation import STALLED
from flashblocks.chaos.simulation.schedule import LEADER, FaultPlan
from flashblocks.wire.jsonrpc import RpcError

pytestmark = pytest.mark.extended

FORKCHOICE = "engine_forkchoiceUpdatedV3"
L2_TIMEOUT_S = 1.0
FAULT_AT_S = 4.35
NO_FORK = 10**6
IGNORED_RULES = (STALLED,)


class SlowEngine:
    """Wrap a rollup-boost so that moving the head back takes `rewind_s`, while the caller gets a timeout error."""

    def __init__(self, boost, rewind_s):
        self.rewinds = []
        self.calls_during_rewind = []
        self._rewind_s = rewind_s
        self._heads = []
        self._forkchoice = boost.engine_server.methods[FORKCHOICE]
        boost.engine_server.methods[FORKCHOICE] = self.forkchoice

    async def forkchoice(self, state, attributes=None):
        head = state["headBlockHash"]
        if any(not rewind.done() for rewind in self.rewinds):
            self.calls_during_rewind.append("rewind" if attributes is None else "build")
        elif head in self._heads[:-1]:
            self.rewinds.append(asyncio.create_task(self._rewind(state)))
        else:
            self._heads += [] if head in self._heads else [head]
            return await self._forkchoice(state, attributes)
        await asyncio.sleep(L2_TIMEOUT_S)
        raise RpcError(NO_RESPONSE_ERROR_CODE, "no response")

    async def _rewind(self, state):
        await asyncio.sleep(self._rewind_s)
        del self._heads[self._heads.index(state["headBlockHash"]) + 1 :]
        await self._forkchoice(state)


def run_slow_rewind(rewind_s):
    """Simulate one rewind on three groups, check that the chain recovers intact, and return the engines."""
    engines = []
    parts = ClusterParts(patches={"rollup-boost": lambda boost: engines.append(SlowEngine(boost, rewind_s))})
    plan = FaultPlan(FAULT_AT_S, faults.REWIND, LEADER, "conductor", rewind_s, 0.55)
    options = SimulationOptions(shape=ClusterShape(3, 1, 250, -70, 1.0, 1), schedule=(plan,), fork_s=NO_FORK)
    run = SimulatedCluster(1, options, parts).run()
    assert [violation for violation in run.report.violations if violation.rule not in IGNORED_RULES] == []
    assert [len(engine.rewinds) for engine in engines] == [1, 1, 1]
    return engines


@pytest.mark.parametrize("rewind_s", [1.5, 12.0])
def test_op_node_waits_for_a_slow_rewind(rewind_s, monkeypatch):
    monkeypatch.setattr(clusters, "UPSTREAM_OP_NODE_SHARES", (0.0,))
    assert [engine.calls_during_rewind for engine in run_slow_rewind(rewind_s)] == [[], [], []]


@pytest.mark.parametrize("rewind_s", [1.5, 12.0])
def test_conductor_waits_for_a_slow_rewind_of_upstreams_op_node(rewind_s, monkeypatch):
    monkeypatch.setattr(clusters, "UPSTREAM_OP_NODE_SHARES", (1.0,))
    monkeypatch.setattr(
        components, "METHODS_UNUSED_UPSTREAM", frozenset(("flashblocks_openBlock", "flashblocks_goBack"))
    )
    assert [engine.calls_during_rewind for engine in run_slow_rewind(rewind_s)] == [[], [], []]
