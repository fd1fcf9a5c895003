"""A simulated cluster that a test drives step by step, on the virtual clock."""

import math
from contextlib import suppress
from itertools import pairwise

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.chaos.history import FlashblockSeen, TransactionSent
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.schedule import FaultPlan

NEVER = 1 << 40


class Scenario:
    """Production components with 1 s blocks and no scheduled fault. It begins once the chain runs."""

    def __init__(self, groups=3, seed=0):
        shape = ClusterShape(groups, 1, 250, -70, 0.0, 0)
        options = SimulationOptions(shape=shape, schedule=(), fork_s=NEVER, single_flashblock_from=NEVER)
        self.cluster = SimulatedCluster(seed, options)
        self.groups, self.clock, self.network = self.cluster.groups, self.cluster.clock, self.cluster.network
        self.operator = self.cluster.injector.operator
        self._is_finished = False

    def __enter__(self):
        self.wait(2.6)
        require(self.conductor(self.leader).raft.replicated_state.head_number, "the chain has started")
        return self

    def __exit__(self, *_):
        if not self._is_finished:
            self.cluster.close()

    @property
    def leader(self):
        return self.operator.leader()

    @property
    def followers(self):
        return [group for group in self.groups if group != self.leader]

    def slot(self, group, component="conductor"):
        return self.network.slots[f"{group}/{component}"]

    def conductor(self, group):
        return self.slot(group).component

    def head(self, group):
        """Return the number of the newest block that a quorum has sealed, as this group knows it."""
        return self.conductor(group).raft.replicated_state.head_number

    def wait(self, seconds):
        self.clock.run(self.clock.now + seconds)

    def until(self, condition, seconds):
        deadline = self.clock.now + seconds
        while not condition() and self.clock.now < deadline:
            self.wait(0.01)
        return condition()

    def act(self, action, *groups, component="conductor"):
        """Kill, start, pause or wake one component of these groups."""
        with self.clock.as_running_loop():
            for group in groups:
                getattr(self.slot(group, component), action)()

    def inject(self, kind, group, component="", draw=0.0):
        """Begin a fault that lasts until `finish`."""
        plan = FaultPlan(self.clock.now, kind, group, component, math.inf, draw)
        with self.clock.as_running_loop():
            self.cluster.injector.inject(-1 - len(self.cluster.injector.in_progress), plan)

    def isolate(self, *groups):
        with self.clock.as_running_loop():
            for one in groups:
                for other in self.groups:
                    if other != one:
                        self.network.cut_path(one, other)
                        self.network.cut_path(other, one)

    def reconnect(self):
        with self.clock.as_running_loop():
            self.network.restore_all()

    def call(self, group, method, *params):
        """Start an operator's call to a conductor."""

        async def call():
            with suppress(RpcRejected, RpcNoResponse):
                await self.operator._conductors[group].call(method, *params)

        with self.clock.as_running_loop():
            self.operator.start(call(), lambda: None)

    def damage(self, group, pattern):
        """Flip one bit in a file of a stopped conductor's Raft directory."""
        path = min((self.slot(group).disk.path / "raft").glob(pattern))
        content = bytearray(path.read_bytes())
        content[100] ^= 1
        path.write_bytes(content)

    def longest_silence(self, since):
        """Return the longest time without a flashblock at the proxies, from `since` until now."""
        seen = [each.at for each in self.cluster.history if isinstance(each, FlashblockSeen) and each.edge]
        times = [since, *(at for at in seen if at > since), self.clock.now]
        return round(max(later - earlier for earlier, later in pairwise(times)), 2)

    def longest_outage(self, since):
        """Return the longest time in which the proxies delivered no new transaction of the wallets."""
        waiting = {each.transaction for each in self.cluster.history if isinstance(each, TransactionSent)}
        times = [since]
        for event in self.cluster.history:
            if isinstance(event, FlashblockSeen) and event.edge and not waiting.isdisjoint(event.transactions):
                waiting.difference_update(event.transactions)
                times.append(max(since, event.at))
        return round(max(later - earlier for earlier, later in pairwise([*times, self.clock.now])), 2)

    def finish(self):
        """Heal the cluster, and return how often each of the simulator's rules was broken."""
        self.cluster.end_s, self._is_finished = self.clock.now, True
        rules = [each.rule for each in self.cluster.run().report.violations]
        return {rule: rules.count(rule) for rule in sorted(set(rules))}


def require(condition, text):
    """Raise an error, not an assertion, if a test does not reach its precondition."""
    if not condition:
        raise RuntimeError(f"the test proves nothing, because this does not hold: {text}")


def conductor_of(cluster, group):
    return cluster.network.slots[f"{group}/conductor"].component


def sequencers(cluster):
    running = [group for group in cluster.groups if conductor_of(cluster, group)]
    return [group for group in running if conductor_of(cluster, group).control.core.control.active]
