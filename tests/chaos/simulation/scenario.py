"""A simulated cluster that a test drives step by step, on the virtual clock."""

import math
from collections import defaultdict
from contextlib import suppress
from itertools import count, pairwise

from flashblocks.actors.links.jsonrpc.client import RpcNoResponse, RpcRejected
from flashblocks.builder.schedule import SEND_OFFSET_MS_DEFAULT
from flashblocks.chaos.history import FlashblockSeen, TransactionSent
from flashblocks.chaos.simulation import raft_node
from flashblocks.chaos.simulation.cluster import ClusterShape, SimulatedCluster, SimulationOptions
from flashblocks.chaos.simulation.execution import CLIENTS
from flashblocks.chaos.simulation.schedule import INGRESS, RPC_NODES, FaultPlan
from flashblocks.chaos.simulation.upstream_client import UpstreamPrograms
from flashblocks.execution.accounts import TEST_ACCOUNTS
from flashblocks.execution.block.genesis import DEFAULT_CHAIN_ID
from flashblocks.execution.primitives.signing import sign_transaction
from flashblocks.replicated_state.commands import Claim
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.keccak import keccak256

NEVER = 1 << 40


class Scenario:
    """Production components with 1 s blocks and no scheduled fault. It begins once the chain runs."""

    TIMING = (1, 250, -70)

    def __init__(self, groups=3, seed=0, **options):
        shape = ClusterShape(groups, *self.TIMING, 0.0, 0)
        options.setdefault("single_flashblock_from", NEVER)
        options.setdefault("fork_s", NEVER)
        options = SimulationOptions(shape=shape, schedule=(), **options)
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

    def has_new_leader(self):
        """Return the condition that a conductor has won an election from now on."""
        members = [self.conductor(group).raft for group in self.groups if self.conductor(group)]
        term = max(each.term for each in members)
        return lambda: any(each.is_leader and each.term > term for each in members)

    def slot(self, group, component="conductor"):
        return self.network.slots[f"{group}/{component}"]

    def conductor(self, group):
        return self.slot(group).component

    def status(self, group, component="conductor"):
        with self.clock.as_running_loop():
            return self.slot(group, component).component.status()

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

    def time_until(self, condition, seconds):
        """Return how long it takes until the condition holds; infinity if that is longer than `seconds`."""
        since = self.clock.now
        return self.clock.now - since if self.until(condition, seconds) else math.inf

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

    def stall(self, *groups):
        """Deny these conductors the CPU once, as an overloaded host does."""
        self.act("pause", *groups)
        self.wait(0.25)
        self.act("wake", *groups)
        self.wait(0.15)

    def refuse(self, method, *groups):
        """Make the op-nodes of these groups answer a method with an error."""

        async def refuse(*_):
            raise RpcError(SERVER_ERROR, "broken")

        for group in groups:
            self.slot(group, "op-node").component.server.methods[method] = refuse

    def record_calls(self, owner, name):
        """Return a list that gets the time and the arguments of each call of an object's method."""
        calls, method = [], getattr(owner, name)

        def record(*arguments, **options):
            calls.append((self.clock.now, *arguments))
            return method(*arguments, **options)

        setattr(owner, name, record)
        return calls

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


class DefaultScenario(Scenario):
    """A scenario with the default block time, flashblock time and Raft compaction. It begins within the first block.

    The wallets and the rpc-nodes would double the CPU time, so they are kept down.
    """

    TIMING = (2, 200, SEND_OFFSET_MS_DEFAULT)

    def __init__(self, groups=3, seed=0, **options):
        super().__init__(groups, seed, **options)
        self._nonces = defaultdict(count)
        small_files = {name: raft_node.SMALL_LOG[name] for name in ("segment_bytes", "free_space_bytes_min")}
        self.clock.overrides.append((raft_node, "SMALL_LOG", small_files))
        for name in CLIENTS, *RPC_NODES:
            self.network.slots[name].is_kept_down = True

    def __enter__(self):
        self.wait(1.0)
        first = self.send()  # the ingress caches the account, and so need not ask a client that has a fault
        self.wait(0.3)  # the leader has polled its peers since they became ready
        require(self.until(lambda: self.is_streamed(first), 6.0), "the chain has started")
        return self

    def next_flashblock(self):
        """Wait until the leader has just committed a flashblock."""
        stream = self.conductor(self.leader).stream
        before = stream.published_count
        require(self.until(lambda: stream.published_count > before, 3.0), "the leader publishes")

    def append_entries(self, entries):
        """Lengthen the leader's Raft log with stale claims, which change nothing."""
        slot = self.slot(self.leader)
        with self.clock.as_running_loop():
            for _ in range(entries):
                slot.process.spawn(slot.component.raft.propose(Claim(0, slot.host), 1.0))

    def send(self, account=TEST_ACCOUNTS[-1], nonce=None, through=INGRESS, **fields):
        """Give the ingress, or an execution client, a transaction, and return its hash."""
        nonce = next(self._nonces[account.address]) if nonce is None else nonce
        fields = {"to": account.address, "max_fee_per_gas": 10**10, "max_priority_fee_per_gas": 10**6} | fields
        raw = sign_transaction(account.private_key, chain_id=DEFAULT_CHAIN_ID, nonce=nonce, **fields)
        slot = self.network.slots[through]
        server = slot.component.server if through == INGRESS else slot.component.client.rpc_server
        with self.clock.as_running_loop():
            slot.process.spawn(server.call("eth_sendRawTransaction", [data(raw)]))
        return data(keccak256(raw))

    def is_streamed(self, tx_hash):
        seen = (each for each in self.cluster.history if isinstance(each, FlashblockSeen) and each.edge)
        return any(tx_hash in each.transactions for each in seen)


def among_upstreams_programs(groups, **flags):
    programs = UpstreamPrograms(client="op-reth", builder="op-rbuilder", **flags)
    return DefaultScenario(groups, upstream=programs, upstream_boosts=("flashblocks",))


def require(condition, text):
    """Raise an error, not an assertion, if a test does not reach its precondition."""
    if not condition:
        raise RuntimeError(f"the test proves nothing, because this does not hold: {text}")


def conductor_of(cluster, group):
    return cluster.network.slots[f"{group}/conductor"].component


def sequencers(cluster):
    running = [group for group in cluster.groups if conductor_of(cluster, group)]
    return [group for group in running if conductor_of(cluster, group).control.core.control.active]
