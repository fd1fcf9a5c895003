"""Run one seeded drill through the public chaos API: steady state, inject, observe, restore, and again."""

import random
from collections.abc import Callable
from contextlib import ExitStack

import msgspec

from flashblocks.actors.cluster.endpoints import Group
from flashblocks.actors.cluster.status import Status
from flashblocks.actors.component import real_time as time
from flashblocks.chaos.chain import ActiveFault, Chain
from flashblocks.chaos.checked_block import DrillDescription
from flashblocks.chaos.checking.evaluation import fault_runs
from flashblocks.chaos.checking.failover_causes import read_failovers
from flashblocks.chaos.drills.definition import Drill, FaultContext, Scenario
from flashblocks.chaos.faults.on_hosts import HostFault
from flashblocks.chaos.faults.process import Fault
from flashblocks.chaos.recorder import STEADY_S_MAX
from flashblocks.chaos.reports.summary import format_run
from flashblocks.chaos.target import DrillError

PAUSE_S_MIN = 0.5
PAUSE_S_MAX = 2.5
SETUPS_MAX = 10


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
                if isinstance(fault, Scenario):
                    self._run_scenario(fault, number)
                else:
                    created, active = self._inject(fault, number)
                    active.wait()
                    events = report.history[since:]
                    run = next(fault_runs(events, self._drill.expect))
                    failovers = self._chain.loop.run(
                        read_failovers(
                            self._chain.target,
                            events,
                            run.run,
                            self._check.failovers,
                            skipped_transfer=created.skipped_transfer,
                        )
                    )
                    report.history.extend(failovers)
                    interval_ms = self._chain.target.endpoints().interval_ms
                    self._print_progress(format_run(run, self._options.count, failovers, interval_ms))

    def _run_scenario(self, scenario: Scenario, number: int) -> None:
        self._wait_for_moment(number)
        before = self._chain.leader()
        scenario.function(self._chain)
        self._chain.recover()
        self._print_progress(f"{number:3}/{self._options.count}  leader {before.name} → {self._chain.leader().name}")

    def _wait_for_moment(self, number: int) -> None:
        time.sleep(self._random.uniform(PAUSE_S_MIN, PAUSE_S_MAX))
        if number == 1:  # the other faults come at any moment, so that some meet a seal
            self._chain.wait_for_stake(random.Random(self._options.seed))

    def _inject(self, create: Callable[[FaultContext], Fault], number: int) -> tuple[Fault, ActiveFault]:
        """Choose the victims, wait for the fault's moment, and inject it if the choice still holds.

        A `HostFault` starts a process on each host, which can cause a failover on busy machines. The fault would then
        miss the leader, and be blamed for that failover. Those processes therefore start before the wait.
        """
        chain = self._chain
        for _ in range(SETUPS_MAX):
            pids = chain.target.endpoints().pids()
            leader, status = chain.loop.run(chain.target.wait_for_leader(STEADY_S_MAX))
            fault = chain.loop.run(self._create_fault(create, leader))
            with ExitStack() as undo:
                undo.callback(fault.abandon)
                if isinstance(fault, HostFault):
                    chain.loop.run(fault.start_holders())
                self._wait_for_moment(number)
                if change := self._describe_change(leader, status, pids):
                    self._print_progress(f"     {change}; preparing again")
                    continue
                active = chain.inject(fault)
                undo.pop_all()
                return fault, active
        raise DrillError(
            f"the cluster changed during each of {SETUPS_MAX} attempts to prepare the fault (the last time, {change}); "
            "`flashblocks trace events` shows why, such as a lack of CPU time"
        )

    def _describe_change(self, leader: Group, status: Status, pids: dict[str, int]) -> str | None:
        """Return how the cluster differs from this earlier state, or None."""
        current, current_status = self._chain.loop.run(self._chain.target.wait_for_leader(STEADY_S_MAX))
        if current.name != leader.name:
            return f"{leader.name} is no longer the leader"
        if status.health == "healthy" and current_status.health != "healthy":
            return f"{leader.name} is no longer healthy"
        changed = pids.items() ^ self._chain.target.endpoints().pids().items()
        return f"{min(changed)[0]} has restarted" if changed else None

    async def _create_fault(self, create: Callable[[FaultContext], Fault], leader: Group) -> Fault:
        target = self._chain.target
        followers = [one for one in target.groups() if one.name != leader.name]
        return create(FaultContext(target, leader, followers, self._random))
