"""Run one seeded drill through the public chaos API: steady state, inject, observe, restore, and again."""

import random
from collections.abc import Callable

import msgspec

from flashblocks.actors.component import real_time as time
from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checked_block import DrillDescription
from flashblocks.chaos.checking.evaluation import fault_runs
from flashblocks.chaos.checking.failover_causes import read_failovers
from flashblocks.chaos.drills.definition import Drill, FaultContext, Scenario
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.recorder import STEADY_S_MAX
from flashblocks.chaos.reports.summary import format_run

PAUSE_S_MIN = 0.5
PAUSE_S_MAX = 2.5


class DrillOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Number of faults, seed for their timing and victims, and load in transactions per second."""

    count: int = 10
    seed: int = 1
    tps: float = 20.0


class DrillRunner:
    """Runs one drill on one chain, reporting each fault to `print_progress`. However `run` ends, `report` is ready."""

    def __init__(
        self, chain: Chain, drill: Drill, options: DrillOptions, print_progress: Callable[[str], None]
    ) -> None:
        self._chain = chain
        self._drill = drill
        self._options = options
        self._print_progress = print_progress
        self._random = random.Random(options.seed)
        custom = isinstance(drill.fault, Scenario)
        self._check = chain.checked(
            options.tps,
            expect=drill.expect,
            # The last account is reserved for built-in faults that send their own transactions.
            accounts=None if custom else chain.accounts[:-1],
            drill=DrillDescription(
                drill.name,
                drill.title,
                0 if custom else options.count,
                options.seed,
                drill.bound,
                is_built_in=not custom,
            ),
        )
        self.report = self._check.report

    def run(self) -> None:
        """Run the drill.

        Raises:
            DrillError: If the drill had to be aborted. The history then records the reason.
        """
        fault = self._drill.fault
        with self._check as report:
            since = 0  # the history index at which the steady state before the next fault starts
            for number in range(1, self._options.count + 1):
                if number > 1:
                    since = len(report.history)
                    self._chain.wait_until_steady()
                time.sleep(self._random.uniform(PAUSE_S_MIN, PAUSE_S_MAX))
                if number == 1:  # the other faults come at any moment, so that some meet a seal
                    self._chain.wait_for_stake(random.Random(self._options.seed))
                if isinstance(fault, Scenario):
                    self._run_scenario(fault, number)
                else:
                    created = self._chain.loop.run(self._create_fault(fault))
                    self._chain.inject(created).wait()
                    events = report.history[since:]
                    run = next(fault_runs(events, self._drill.expect))
                    failovers = self._chain.loop.run(
                        read_failovers(self._chain.target, events, run.run, skipped_transfer=created.skipped_transfer)
                    )
                    report.history.extend(failovers)
                    interval_ms = self._chain.target.endpoints().interval_ms
                    self._print_progress(format_run(run, self._options.count, failovers, interval_ms))

    def _run_scenario(self, scenario: Scenario, number: int) -> None:
        before = self._chain.leader()
        scenario.function(self._chain)
        self._chain.recover()
        self._print_progress(f"{number:3}/{self._options.count}  leader {before.name} → {self._chain.leader().name}")

    async def _create_fault(self, create: Callable[[FaultContext], Fault]) -> Fault:
        target = self._chain.target
        leader, _ = await target.wait_for_leader(STEADY_S_MAX)
        followers = [one for one in target.groups() if one.name != leader.name]
        return create(FaultContext(target, leader, followers, self._random))
