"""`Chain`, the synchronous interface to a running cluster that tests, scripts and the built-in drills share."""

import asyncio
import contextlib
import itertools
import math
import random
import secrets
import sys
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any, Literal, NamedTuple, Self
from urllib.parse import urlencode

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.actors.cluster.endpoints import Group as GroupEntry
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component import real_time as time
from flashblocks.actors.local import ray_access
from flashblocks.chaos.background_loop import BackgroundLoop
from flashblocks.chaos.checked_block import CHECKED_BLOCK, Check, CheckPlan, DrillDescription
from flashblocks.chaos.expectation import ServiceLimits, StreamExpectation
from flashblocks.chaos.fault_lifecycle import FaultLifecycle, outlast_faults, stake_wait_s_max
from flashblocks.chaos.fault_set import FaultSet
from flashblocks.chaos.faults import network
from flashblocks.chaos.faults.custom import CustomFault
from flashblocks.chaos.faults.on_hosts import DelegatedFault, can_delegate
from flashblocks.chaos.faults.power_off import PowerOff, powered_off
from flashblocks.chaos.faults.process import (
    ACTORS,
    HANG,
    KILL,
    Component,
    Fault,
    LeadershipTransfer,
    SignalFault,
    Victim,
    find_actors,
)
from flashblocks.chaos.hosts import Host, describe_instances, find_instances, list_hosts
from flashblocks.chaos.observers import ChainObserver
from flashblocks.chaos.recorder import STAKE_INDEX_MIN, Recorder
from flashblocks.chaos.schedules.player import Player, fit_to_cluster
from flashblocks.chaos.schedules.schedule import Schedule
from flashblocks.chaos.target import DrillError, DrillTarget, HostDown
from flashblocks.chaos.turns import Handover, Turn
from flashblocks.network_faults.rpc import RPC_FAULTS
from flashblocks.network_faults.selection import RATE_DEFAULT, parse_selection
from flashblocks.wire.jsonrpc import request_object

CALL_S_MAX = 60.0
LEADER_S_MAX = 60.0
HEALTHY_S_MAX = 90.0
TPS_DEFAULT = 10.0
POLL_S = 0.05
TEST_METHOD_PREFIXES = ("evm_", "anvil_", "hardhat_", "flashblocks_restoreSnapshot")

Direction = Literal["both", "in", "out"]
Expectation = StreamExpectation | Literal["goes on", "serves", "unnoticed", "halts"]


class Account(NamedTuple):
    """A funded development account. Its private key is publicly known."""

    address: str
    private_key: str


@dataclass(frozen=True)
class Group:
    """A sequencer group, such as ``sequencer-0``. Groups with the same name are equal."""

    name: str
    _chain: Chain = field(compare=False, repr=False)

    @property
    def host(self) -> Host:
        """The host that runs the group."""
        name = self._chain._entry(self).name
        return next(host for host in self._chain.hosts() if name in host.instances)

    def actor(self, component: Component) -> Any:
        """Return the Ray actor handle of one of the group's components. See `Chain.actor`."""
        return self._chain.actor(f"{self.name}/{_validate_component(component)}")


class NewLeader(dict[str, Any]):
    """What `Chain.kill_leader` returns: a dict of `group`, `epoch`, `active` and `took_ms` that equals that `Group`."""

    @property
    def name(self) -> str:
        """The group's name."""
        return str(self["group"])

    def __eq__(self, other: object) -> bool:
        return self.name == other.name if isinstance(other, Group) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = None


Targets = Group | str | Iterable[Group | str]
"""A group, a name as ``flashblocks status`` shows it, such as ``proxy-0``, or a list of those."""
Places = Host | Group | str | Iterable[Host | Group | str]
"""A host, a group, the name of one or of an edge component, ``edge`` for all of those, or a list."""


class ActiveFault:
    """An injected fault. As a context manager, it is lifted at the end of the block."""

    def __init__(self, loop: BackgroundLoop, lifecycle: FaultLifecycle) -> None:
        self._loop = loop
        self._lifecycle = lifecycle
        self.waited_s = lifecycle.waited_s

    def lift(self) -> None:
        """Undo the fault now. Do nothing if it has already ended."""
        self._loop.run(self._lifecycle.lift())

    def wait(self) -> None:
        """Wait until the fault has ended and its victims have recovered. Raises ClusterError if they do not."""
        _reject_open_ended([self._lifecycle])
        self._loop.run(self._lifecycle.wait())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.lift()


class Chain:
    """A running chain: its URLs, chain id and funded accounts, faults to inject, and the checker.

    Methods raise `ClusterError` if the cluster does not do what was asked in time, and ValueError for a bad argument.
    """

    def __init__(
        self,
        name: str,
        endpoints: dict[str, Any],
        target: DrillTarget | None = None,
        observers: Sequence[ChainObserver] = (),
        turn: Turn | None = None,
    ) -> None:
        self.name = name
        self.endpoints = endpoints
        rpc = endpoints["rpc"] or {"http": "", "ws": ""}  # a cluster may have no rpc-node
        self.url: str = rpc["http"]
        self.ws_url: str = rpc["ws"]
        self.stream_urls: list[str] = endpoints["stream"]
        self.chain_id: int = endpoints["chain_id"]
        self.accounts = [Account(each["address"], each["private_key"]) for each in endpoints["accounts"]]
        self.target = target or DrillTarget(RunDirectory(name).endpoints)
        """The asynchronous client that faults use. It belongs to `loop`."""
        self.turn = turn
        """This chain's claim on a cluster that other tests and drills may use too."""
        self._last_leader: Group | None = None
        self._stays_unhealthy = False
        self._observers = observers
        self._faults = FaultSet(self.target, self._warn)
        self._on_close = contextlib.ExitStack()
        self._shares_ray_connection = ray_access.is_connected_to(name)  # with an earlier `Chain`, which ends it
        self._notify(lambda observer: observer.on_used(self))

    @cached_property
    def loop(self) -> BackgroundLoop:
        """The event loop on which faults and waits run. It starts on first use."""
        loop = self._on_close.enter_context(contextlib.closing(BackgroundLoop()))
        self._on_close.callback(delattr, self, "loop")
        self._on_close.callback(lambda: loop.run(self.target.close()))
        return loop

    def close(self) -> None:
        """Undo all faults and close the connections. The cluster keeps running."""
        with self._on_close:
            if self.turn is not None:
                self._on_close.callback(self.turn.release)
            if not self._shares_ray_connection and ray_access.is_connected_to(self.name):
                self._on_close.callback(ray_access.disconnect)
            self.abandon_faults(self._faults.started)
            self._notify(lambda observer: observer.on_closing(self))

    def take_turn(self, holder: str = "", say: Callable[[str], None] | None = None) -> None:
        """Wait until no other test or drill uses the cluster, and it has recovered from them. `close` ends the turn."""
        if self.turn is not None:
            say = say or partial(print, file=sys.stderr, flush=True)
            self.turn.take(holder, say, partial(self._recover_from_others, say, is_script=not holder))

    def _recover_from_others(self, say: Callable[[str], None], handover: Handover, *, is_script: bool) -> None:
        if handover.is_shared:
            return
        is_doubtful = handover.has_waited and not self._stays_unhealthy
        if handover.is_unrecovered or (is_doubtful and not self.loop.run(self.target.is_healthy())):
            say(f"waiting for the cluster {self.name} to recover from its last user")
            try:
                self.wait_for_survivors()
            except DrillError as error:
                self._stays_unhealthy = True  # an operator may have degraded a group
                say(f"continuing without a healthy cluster: {error}")
                return
        # A script chooses its victims before its first fault takes the turn, as in `kill(leader())`.
        if is_script and handover.has_waited and self._last_leader is not None:
            self.transfer(self._last_leader)

    def _begin_call(self, *, needs_turn: bool = False, disturbs: bool = False) -> None:
        """Let pytest take the turn for a test. A script that only reads or sends transactions needs none."""
        self._notify(lambda observer: observer.on_call(self))
        if needs_turn or disturbs:
            self.take_turn()
        if disturbs and self.turn is not None:
            self.turn.is_disturbed = True

    def note_recovered(self) -> None:
        """Note that the cluster's next user need not wait for its recovery from this chain's faults."""
        if self.turn is not None and not ray_access.is_connected_to(self.name):  # a handle allows `ray.kill`
            self.turn.is_disturbed = False

    def public_url(self, faults: str | Sequence[str] = (), *, seed: int = 0, rate: float = RATE_DEFAULT) -> str:
        """Return an RPC URL that behaves like a public endpoint, with these faults at this share of their chances.

        Every URL that is returned has its own state, so its faults start from the beginning of the seed's sequence.
        """
        query = {
            "faults": faults if isinstance(faults, str) else ",".join(faults),
            "rate": str(rate),
            "seed": str(seed),
        }
        if parse_selection(query, RPC_FAULTS) is None:
            return f"{self.url}/public"
        return f"{self.url}/public?{urlencode({**query, 'client': secrets.token_hex(4)}, safe=',')}"

    def call(self, method: str, *params: Any) -> Any:
        """Make a JSON-RPC call and return its result. Raise RuntimeError with the node's message on error."""
        from flashblocks.http_session import create_session

        self._begin_call(needs_turn=method.startswith(TEST_METHOD_PREFIXES))
        with create_session() as session:
            response = session.post(self.url, json=request_object(method, *params), timeout=CALL_S_MAX)
        response.raise_for_status()
        reply = response.json()
        if "error" in reply:
            raise RuntimeError(f"{method}: {reply['error']['message']}")
        return reply["result"]

    def groups(self) -> list[Group]:
        """Return all sequencer groups."""
        return [Group(entry.name, self) for entry in self.target.groups()]

    def hosts(self) -> list[Host]:
        """Return the hosts that run components. On one machine, each group and the edge stand for a host."""
        return list_hosts(self.target.endpoints())

    def leader(self, timeout_s: float | None = None, *, other_than: Group | str | None = None) -> Group:
        """Return the group that is sequencing, waiting for one if a failover is under way or it is `other_than`."""
        self._begin_call()
        excluded = None if other_than is None else self._entry(other_than).name

        async def find(limit_s: float) -> Group:
            deadline = time.monotonic() + limit_s
            while (name := (await self.target.wait_for_leader(limit_s))[0].name) == excluded:
                if time.monotonic() > deadline:
                    raise DrillError(f"{excluded} still leads after {limit_s:g} s")
                await asyncio.sleep(POLL_S)
            return Group(name, self)

        found = self._wait(partial(find, LEADER_S_MAX)) if timeout_s is None else self.loop.run(find(timeout_s))
        self._last_leader = found
        return found

    def followers(self) -> list[Group]:
        """Return all groups except the leader, and except those whose host is down."""
        leader = self.leader()
        down = self._find_unreachable()
        return [group for group in self.groups() if group != leader and group.name not in down]

    def actor(self, name: str) -> Any:
        """Connect this process to the cluster's Ray, and return the handle of an actor such as ``sequencer-0/builder``.

        An edge component also has a short name, such as ``proxy-0``. A handle is dead after `ray.kill`; call this
        again for the recreated actor.
        """
        if any(each.instance == name.partition("/")[0] for each in self.target.endpoints().components()):
            name, *others = find_actors(self.target.endpoints(), name)
            if others:
                raise ValueError(f"a group has several actors; choose from {', '.join([name, *others])}")
        self._begin_call(disturbs=True)
        self._reject_unreachable([name.partition("/")[0]])
        self._notify(lambda observer: observer.on_actor(self))
        try:
            handle = ray_access.get_actor(RunDirectory(self.name), name)
        except ray_access.RayAccessError as error:
            raise DrillError(str(error)) from None
        self._notify(lambda observer: observer.on_handle(handle))
        # `ray.kill` cannot wait for a stake, and connecting to Ray may outlast a block.
        if (recorder := self._faults.recorder) is not None:
            groups = {name.partition("/")[0]}
            self.loop.run(recorder.wait_before_fault(KILL, groups, stake_wait_s_max(self._faults.started)))
        return handle

    def kill(self, group: Targets, *components: Component | Iterable[Component]) -> ActiveFault:
        """SIGKILL components of groups, by default all five, or edge components, all at once. Ray restarts them."""
        return self._signal(KILL, group, components, None)

    def hang(
        self, group: Targets, *components: Component | Iterable[Component], seconds: float | None = None
    ) -> ActiveFault:
        """SIGSTOP what `kill` would kill, for `seconds` or until the fault is lifted."""
        return self._signal(HANG, group, components, seconds)

    def partition(
        self, *ends: Places, from_: Places | None = None, direction: Direction = "both", seconds: float | None = None
    ) -> ActiveFault:
        """Cut these ends off from `from_`, by default the other groups, for `seconds` or until the fault is lifted.

        With the `direction` "in" or "out", only the packets that they receive or send are dropped.
        """
        if (kind := network.KINDS_BY_DIRECTION.get(direction)) is None:
            raise ValueError(f"no direction {direction!r}; choose from {', '.join(network.KINDS_BY_DIRECTION)}")
        sides = self._sides(ends, from_, seconds)
        return self.inject(network.NetworkPartition(self.target, *sides, kind, math.inf, seconds), seconds)

    def slow(
        self,
        *ends: Places,
        to: Places | None = None,
        delay_ms: float = 0,
        loss: float = 0.0,
        mbit: float | None = None,
        seconds: float | None = None,
    ) -> ActiveFault:
        """Slow the links between these ends and `to`, by default the other groups, for `seconds` or until lifted.

        In each direction, packets arrive `delay_ms` late, the share `loss` is dropped, and a host sends at most `mbit`.
        """
        impairment = network.parse_impairment(delay_ms, loss, mbit)
        sides = self._sides(ends, to, seconds)
        return self.inject(network.SlowLink(self.target, *sides, impairment, math.inf, seconds), seconds)

    def _sides(
        self, ends: Sequence[Places], others: Places | None, seconds: float | None
    ) -> tuple[list[str], list[str]]:
        _validate_seconds(seconds)
        self._begin_call(needs_turn=True)
        inside = self._instances(_flatten(ends))
        outside = self._instances(
            [each for each in self.groups() if each.name not in inside] if others is None else others
        )
        if not inside or not outside:
            raise ValueError("a link needs at least one group or edge component on each side")
        if shared := [name for name in inside if name in outside]:
            raise ValueError(f"{', '.join(shared)} cannot be on both sides")
        return inside, outside

    def power_off(self, *places: Places, seconds: float | None = None) -> ActiveFault:
        """Silence every component at these places, for `seconds` or until the fault is lifted. They then restart.

        On multiple hosts, this needs ``up --allow-faults``. Ray and other programs on a host keep running.
        """
        _validate_seconds(seconds)
        if not (instances := self._instances(_flatten(places))):
            raise ValueError("there is nothing to power off: the list is empty")
        self._begin_call(needs_turn=True)
        names = [name for instance in instances for name in find_actors(self.target.endpoints(), instance)]
        self._wait(partial(self.target.wait_for_processes, names, HEALTHY_S_MAX))
        return self.inject(PowerOff(self.target, instances, math.inf, seconds), seconds)

    def fault(
        self,
        name: str,
        *,
        inject: Callable[[], object],
        lift: Callable[[], object] | None = None,
        target: Places = (),
        seconds: float | None = None,
    ) -> ActiveFault:
        """Call `inject`, which causes a fault of your own infrastructure, and treat that fault like a built-in one.

        `lift` is called once, when the fault ends, and also if `inject` fails. Both run on another thread.
        """
        if lift is None and seconds is not None:
            raise ValueError("a fault with `seconds` needs a `lift` that ends it")
        fault = CustomFault(self.target, name, self._instances(target), inject, lift)
        try:
            return self.inject(fault, seconds)
        except BaseException:
            self.loop.run(fault.lift())  # Ctrl-C does not wait for the cancelled injection
            raise

    def transfer(self, to: Group | str | None = None) -> Group:
        """Transfer leadership to a group, by default one that the leader chooses, and return the new leader."""
        successor = None if to is None else self._entry(to).name
        self._begin_call(needs_turn=True)
        if self.leader().name == successor:
            return Group(successor, self)
        self._reject_unreachable([successor] if successor else [])
        new = self._replace_leader(lambda leader: self.inject(LeadershipTransfer(self.target, leader, successor)))
        return Group(new["group"], self)

    def kill_leader(self) -> NewLeader:
        """SIGKILL the leader's conductor and return the new leader as `{group, epoch, active, took_ms}`."""
        return NewLeader(self._replace_leader(lambda leader: self.kill(leader.name, "conductor")))

    def play(self, schedule: Schedule, say: Callable[[str], None] | None = None) -> Schedule:
        """Inject a schedule's faults, and wait until they have ended. Return it with what each step has hit.

        Each step is reported to `say`, by default on stderr.
        """
        self._begin_call(needs_turn=True)
        say = say or partial(print, file=sys.stderr, flush=True)

        def warn(text: str) -> None:
            say(text)
            self._warn(text)

        for each in self._observers:
            schedule = each.replace_schedule(schedule)
        player = Player(self, fit_to_cluster(self, schedule, warn), say)
        self._notify(lambda observer: observer.on_play(self, player))
        player.play()
        return player.record

    def inject(self, fault: Fault, seconds: float | None = None) -> ActiveFault:
        """Inject a fault and return once it is in effect. It is lifted after its `hold_s`, or `seconds` if earlier.

        Inside `checked`, the first fault of the leader waits while no preconfirmed transaction is unsealed.
        """
        _validate_seconds(seconds)
        self._begin_call(disturbs=True)
        self._notify(lambda observer: observer.on_used(self))
        if not isinstance(fault, CustomFault):  # which may be what brings the host back
            self._reject_unreachable({each.group for each in fault.victims})

        started = self.loop.run(self._faults.start(fault, seconds))
        self._notify(lambda observer: observer.on_injected(self, started))
        return ActiveFault(self.loop, started)

    def wait_until_healthy(self, timeout_s: float | None = None) -> None:
        """Wait until timed faults have ended, a leader is sequencing, and every component is running and in sync."""
        _reject_open_ended(self._faults.started)
        if timeout_s is None:
            self._wait(partial(self.target.wait_until_healthy, HEALTHY_S_MAX, self._faults.describe_in_effect))
        else:
            self.loop.run(self.target.wait_until_healthy(timeout_s, self._faults.describe_in_effect))
        self.note_recovered()

    def wait_for_survivors(self, timeout_s: float = 0.0) -> None:
        """Wait like `wait_until_healthy`, but not for a lost host, nor for what the test has allowed to be down."""
        _reject_open_ended(self._faults.passing())
        wait = partial(self.target.wait_until_healthy, timeout_s or HEALTHY_S_MAX, ignores_down=True)
        self._wait(partial(wait, partial(self._faults.describe_in_effect, only_passing=True)))
        if not self._faults.describe_in_effect():
            self.note_recovered()

    def is_disturbed(self) -> bool:
        """Return whether one of this chain's faults is in effect, or the cluster is not healthy at this moment."""
        return bool(self._faults.describe_in_effect()) or not self.loop.run(self.target.is_healthy())

    def _wait[T](self, wait: Callable[[], Awaitable[T]]) -> T:
        """Run a wait whose limit the caller did not choose. It does not expire while a timed fault holds."""
        return self.loop.run(outlast_faults(wait, self._faults.started))

    def recover(self) -> None:
        """Lift the faults that have no end, let the others run their course, and wait until the cluster is healthy."""
        self.loop.run(self._faults.end_passing())
        self.wait_for_survivors()

    def wait_until_steady(self) -> None:
        """Wait until every subscriber of the enclosing `checked` block has received several new flashblocks."""
        self._wait(self._running_recorder("wait_until_steady").wait_until_steady)

    def wait_for_stake(self, phase: random.Random | None = None) -> None:
        """Wait, for a few blocks at most, until an open block has a preconfirmed transaction and some time left."""
        recorder = self._running_recorder("wait_for_stake")
        self.loop.run(recorder.wait_for_stake(phase or random.SystemRandom(), STAKE_INDEX_MIN))

    def _running_recorder(self, caller: str) -> Recorder:
        if self._faults.recorder is None:
            raise RuntimeError(f"{caller} works only inside a `checked` block")
        return self._faults.recorder

    @contextlib.contextmanager
    def fault_scope(self) -> Iterator[None]:
        """Undo the faults injected inside the block when it ends, however it ends."""
        earlier = set(self._faults.started)
        try:
            yield
        finally:
            self.abandon_faults(set(self._faults.started) - earlier)

    def checked(
        self,
        tps: float = TPS_DEFAULT,
        *,
        expect: Expectation = StreamExpectation.CONTINUES,
        gap_ms_max: float | None = None,
        wait_ms_p99_max: float | None = None,
        wait_ms_max: float | None = None,
        failed_share_max: float | None = None,
        unavailable_s_max: float | None = None,
        may_be_down: Places = (),
        accounts: Sequence[Account] | None = None,
        drill: DrillDescription = CHECKED_BLOCK,
    ) -> Check:
        """Return a context manager that sends load and records what clients see, then checks the guarantees.

        The block starts on a healthy cluster, at a moment when the load has a preconfirmation in an unsealed block.
        After it, faults with `seconds` run their course, the others are lifted, and recording continues until the
        cluster is healthy again, so a pause that outlasts the block counts in full.
        An exception or Ctrl-C undoes the faults at once. After an exception, the nodes that respond are still checked.

        Violations are in the report. If the cluster does not recover or the load does not reach the stream, nothing
        can be checked, and the `with` statement raises ClusterError.

        Args:
            tps: Transfers per second to send; 0 sends none.
            expect: How the stream must behave for the report to pass.
            gap_ms_max: The longest time without a flashblock that passes; by default, any.
            wait_ms_p99_max: The same for the p99 of the load's waits for a preconfirmation. It needs 300 transactions.
            wait_ms_max: The same for the longest of those waits.
            failed_share_max: The same for the share of the load's requests that fail, such as 0.01.
            unavailable_s_max: The same for the total time in which the load gets no preconfirmation.
            may_be_down: What the block need not begin or end with. The same holds for a host that is lost, and for
                the victims of a `power_off` that is already in effect.
            accounts: The senders of the load, which the block must not use; by default the second half of `accounts`.
            drill: What the report says about the drill that the block runs.
        """
        if not 0 <= tps < math.inf:
            raise ValueError(f"tps must be 0 or more, not {tps}")
        if gap_ms_max is not None and not 0 < gap_ms_max < math.inf:
            raise ValueError(f"gap_ms_max must be greater than 0, not {gap_ms_max}")
        limits = ServiceLimits(wait_ms_p99_max, wait_ms_max, failed_share_max, unavailable_s_max)
        limits.validate(tps)
        self._begin_call(needs_turn=True)
        excused = self._instances(may_be_down)
        senders = self.accounts[len(self.accounts) // 2 :] if accounts is None else accounts
        plan = CheckPlan(
            drill, tps, StreamExpectation(expect), gap_ms_max, limits, excused, [AccountEntry(*one) for one in senders]
        )
        return Check(self, self._faults, self._observers, plan)

    def _warn(self, text: str) -> None:
        self._notify(lambda observer: observer.on_warning(text))

    def _notify(self, tell: Callable[[ChainObserver], None]) -> None:
        for observer in self._observers:
            tell(observer)

    def _signal(
        self, kind: str, targets: Targets, components: Sequence[Component | Iterable[Component]], seconds: float | None
    ) -> ActiveFault:
        _validate_seconds(seconds)
        chosen = [_validate_component(component) for component in _flatten(components)]
        endpoints = self.target.endpoints()
        names = dict.fromkeys(name for target in _names(targets) for name in find_actors(endpoints, target, chosen))
        if not names or (components and not chosen):
            raise ValueError(f"there is nothing to {kind}: the list is empty")
        self._begin_call(needs_turn=True)  # first, because another's turn may replace the processes
        entries = self._wait(partial(self.target.wait_for_processes, list(names), HEALTHY_S_MAX))
        victims = [Victim(each.instance, each.component, each.process.pid) for each in entries]
        fault: Fault = SignalFault(self.target, kind, victims, math.inf)
        if kind == HANG and can_delegate(self.target):  # it then also ends if this machine is lost
            fault = DelegatedFault(self.target, fault, HANG, seconds)
        return self.inject(fault, seconds)

    def _replace_leader(self, depose: Callable[[GroupEntry], ActiveFault]) -> dict[str, Any]:
        self._begin_call(needs_turn=True)
        leader, status = self._wait(partial(self.target.wait_for_leader, LEADER_S_MAX))
        others = self.target.without(self._find_unreachable())  # a silent host would add its timeout to `took_ms`
        started = self.loop.time()
        started += depose(leader).waited_s
        new = self._wait(lambda: others.wait_for_successor(leader, status, time.monotonic(), LEADER_S_MAX))
        return new | {"took_ms": (self.loop.time() - started) * 1000}

    def _instances(self, places: Places) -> list[str]:
        """Return the names of the groups and edge components at these places."""
        return find_instances(self.target.endpoints(), _names(places))

    def _find_unreachable(self) -> set[str]:
        return powered_off(self.target) | self.loop.run(self.target.find_lost(asks_agents=True))

    def _reject_unreachable(self, instances: Collection[str]) -> None:
        if off := powered_off(self.target).intersection(instances):
            raise HostDown(f"{describe_instances(self.target.hosts_of(off))} is powered off; lift that fault first")
        self.loop.run(self.target.reject_lost(instances))

    def _entry(self, group: Group | str) -> GroupEntry:
        """Return the group's current entry in endpoints.json."""
        name = group.name if isinstance(group, Group | NewLeader) else group
        entries = {entry.name: entry for entry in self.target.groups()}
        if name not in entries:
            raise ValueError(f"no group named {name!r}; choose from {', '.join(entries)}")
        return entries[name]

    def abandon_faults(self, faults: Collection[FaultLifecycle]) -> None:
        """Undo those of these faults that remain. One that cannot be undone does not stop the others."""

        if "loop" in vars(self):
            self.loop.run(self._faults.abandon(faults))


def _flatten(arguments: Iterable[Any]) -> list[Any]:
    """Return the arguments, with each list among them replaced by its items."""
    lists = (each if isinstance(each, Iterable) and not isinstance(each, str | dict) else [each] for each in arguments)
    return list(itertools.chain.from_iterable(lists))


def _names(places: Places) -> list[Any]:
    return [getattr(each, "name", each) for each in _flatten([places])]


def _validate_component(component: str) -> str:
    if component not in ACTORS:
        raise ValueError(
            f"no component named {component!r}; choose from {', '.join(ACTORS)}, "
            "or pass several groups or edge components as one list"
        )
    return component


def _validate_seconds(seconds: float | None) -> None:
    if seconds is not None and not seconds > 0:
        raise ValueError(f"seconds must be greater than 0, not {seconds}")


def _reject_open_ended(faults: Sequence[FaultLifecycle]) -> None:
    for each in faults:
        if each.is_open_ended():
            raise DrillError(f"a {each.fault.kind} without `seconds` is in effect and would never end; lift it first")
