"""The drill catalogue: each drill's fault, the guarantees it tests, and the expected behaviour of the stream.

`flashblocks drill list` prints this table. `chaos/runner.py` runs a drill and `chaos/checking/` evaluates it.
"""

import fnmatch
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from flashblocks.actors.cluster.placement import EDGE
from flashblocks.actors.component import fault_points
from flashblocks.chaos.drills.backup import backup_drills
from flashblocks.chaos.drills.commands import rollout_drills
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.drills.dev_methods import dev_methods_drill
from flashblocks.chaos.drills.incidents import incident_drills
from flashblocks.chaos.drills.on_hosts import create_seeded, on_victims_hosts
from flashblocks.chaos.drills.rotation import rotation_drills
from flashblocks.chaos.drills.scale import scale_drills
from flashblocks.chaos.drills.state_sync import sync_drills
from flashblocks.chaos.drills.store import store_drills
from flashblocks.chaos.expectation import (
    BOUND_CONDUCTOR,
    BOUND_MEMBER,
    BOUND_NOT_SERVING,
    BOUND_SLOW,
    BOUND_SLOW_DISK,
    BOUND_TRANSFER,
    StreamExpectation,
)
from flashblocks.chaos.faults import fault_points as fault_point_faults
from flashblocks.chaos.faults import full_disk, network
from flashblocks.chaos.faults.file_damage import (
    FileDamage,
    corrupt_middle_byte,
    tear_last_record,
    tear_next_record,
    wipe_directory,
    zero_middle_block,
)
from flashblocks.chaos.faults.full_disk import FullDisk
from flashblocks.chaos.faults.operator_actions import StandaloneOverride
from flashblocks.chaos.faults.parameters import clock_jump, slow_disk
from flashblocks.chaos.faults.power_off import lose_groups
from flashblocks.chaos.faults.process import (
    ACTORS,
    HANG,
    HANG_S,
    KILL,
    WHOLE_GROUP,
    Fault,
    KeepDown,
    KillAtFlashblock,
    LeadershipTransfer,
    SignalFault,
    select_victims,
)
from flashblocks.chaos.faults.upgrade_day import single_flashblock_skip_reason
from flashblocks.chaos.hosts import find_instances
from flashblocks.chaos.target import DrillError, DrillTarget, remote_hosts_skip_reason

HALT_S = 8.0
BEHIND_BLOCKS = 200
SLOW_SYNC_S = 0.1
DEAD_S = 10.0
ON_VICTIMS_HOSTS = (
    *("hang-*", "two-sick-leaders", "blocked-event-loop", "dies-*", "*clock-*", "slow-disk-*", "builder-diverges"),
    *("*-journal", "torn-chain", "altered-chain", "*-database", "reset-follower", "three-conductors-dead"),
)
"""The drills that `on_victims_hosts` applies to."""


def _signal_leader(kind: str, actor: str) -> Callable[[FaultContext], Fault]:
    actors = ACTORS if actor == WHOLE_GROUP else (actor,)
    return lambda context: SignalFault(context.target, kind, select_victims([context.leader], actors))


def _signal_follower(kind: str, actor: str) -> Callable[[FaultContext], Fault]:
    actors = ACTORS if actor == WHOLE_GROUP else (actor,)
    return lambda context: SignalFault(context.target, kind, select_victims(context.random_followers(1), actors))


def _keep_down(followers: int, actor: str, hold_s: float) -> Callable[[FaultContext], Fault]:
    def fault(context: FaultContext) -> Fault:
        groups = [context.leader, *context.random_followers(followers)]
        if actor == WHOLE_GROUP:
            return lose_groups(context.target, [group.name for group in groups], hold_s)
        return KeepDown(context.target, select_victims(groups, [actor]), hold_s)

    return fault


def _leader_drills() -> list[Drill]:
    """Return the drills that inject a fault into the leader group and have a recovery time bound."""
    bounds = {"conductor": BOUND_CONDUCTOR, WHOLE_GROUP: BOUND_CONDUCTOR}
    drills = [
        Drill(
            name="transfer",
            title="transfer leadership as an operator would (conductor_transferLeader)",
            row="bounds: planned transfer",
            fault=lambda context: LeadershipTransfer(context.target, context.leader),
            bound=BOUND_TRANSFER,
        )
    ]
    for actor in (*ACTORS, WHOLE_GROUP):
        subject = "whole group" if actor == WHOLE_GROUP else actor
        drills.append(
            Drill(
                name=f"kill-{actor}",
                title=f"SIGKILL the leader's {subject}; Ray restarts it and it must catch up",
                row=f"bounds: SIGKILL {subject}",
                fault=_signal_leader(KILL, actor),
                bound=bounds.get(actor, BOUND_MEMBER),
            )
        )
    for actor in (*ACTORS, WHOLE_GROUP):
        subject = "whole group" if actor == WHOLE_GROUP else actor
        drills.append(
            Drill(
                name=f"hang-{actor}",
                title=f"SIGSTOP the leader's {subject} for {HANG_S:.0f} s; it must publish nothing after resuming",
                row=f"bounds: SIGSTOP {subject}",
                fault=_signal_leader(HANG, actor),
                bound=BOUND_SLOW,
            )
        )
    drills.append(
        Drill(
            name="blocked-event-loop",
            title=f"block the event loop of the leader's conductor for {HANG_S:.0f} s, while its Raft thread runs",
            row="the leader sends Raft heartbeats, but commits nothing",
            fault=lambda context: fault_point_faults.BlockedEventLoop(context.target, context.leader),
            bound=BOUND_NOT_SERVING,
            preconditions=(fault_point_faults.fault_points_skip_reason,),
        )
    )
    return drills


def _follower_drills() -> list[Drill]:
    """Return the drills that inject a fault into a follower group, which clients must not notice."""
    return [
        Drill(
            name=f"{kind}-follower-{actor}",
            title=f"{'SIGKILL' if kind == KILL else 'SIGSTOP'} a follower's {actor}",
            row="op-conductor: a standby fails; rollup-boost: a follower's failure does not reach the leader",
            fault=_signal_follower(kind, actor),
            expect=StreamExpectation.UNAFFECTED,
        )
        for kind, actor in (*((KILL, actor) for actor in (*ACTORS, WHOLE_GROUP)), (HANG, WHOLE_GROUP))
    ]


def _quorum_drills() -> list[Drill]:
    """Return the multi-group drills. With a quorum the stream continues; without one it halts and loses nothing."""

    def standalone(context: FaultContext) -> Fault:
        dead = [context.leader, *context.random_followers(2)]
        left = [group for group in context.followers if group not in dead]
        return StandaloneOverride(context.target, dead, left, HALT_S)

    return [
        Drill(
            name="two-groups-dead",
            title=f"keep two of five groups, including the leader, down for {DEAD_S:.0f} s",
            row="two of five groups down",
            fault=_keep_down(1, WHOLE_GROUP, DEAD_S),
            groups_min=5,
        ),
        Drill(
            name="two-sick-leaders",
            title="SIGSTOP the op-nodes of the leader and one follower; leadership must move to a healthy group",
            row="op-conductor: two unhealthy nodes",
            fault=lambda context: SignalFault(
                context.target, HANG, select_victims([context.leader, *context.random_followers(1)], ["op-node"])
            ),
            groups_min=5,
        ),
        Drill(
            name="three-groups-dead",
            title=f"keep three of five groups, including the leader, down for {HALT_S:.0f} s, then restart them",
            row="three of five groups down, then restarted",
            fault=_keep_down(2, WHOLE_GROUP, HALT_S),
            expect=StreamExpectation.HALTS,
            groups_min=5,
        ),
        Drill(
            name="three-conductors-dead",
            title=f"keep three of five conductors down for {HALT_S:.0f} s, then restart them",
            row="op-conductor: a majority of conductors down",
            fault=_keep_down(2, "conductor", HALT_S),
            expect=StreamExpectation.HALTS,
            groups_min=5,
        ),
        Drill(
            name="override-without-majority",
            title=f"kill three of five conductors and make a survivor lead without a quorum for {HALT_S:.0f} s",
            row="op-conductor: disaster recovery with conductor_overrideLeader",
            fault=standalone,
            bound=BOUND_SLOW,
            groups_min=5,
        ),
        Drill(
            name="restart-everybody",
            title="SIGKILL every actor of every group at once",
            row="simultaneous restart of all five groups",
            fault=lambda context: SignalFault(context.target, KILL, select_victims(context.all_groups(), ACTORS)),
        ),
    ]


def _network_drills() -> list[Drill]:
    """Return the network drills: two-way partitions, full isolation and one-way packet loss."""

    def cut_off(leader: bool, others: int, kind: str = network.BOTH) -> Callable[[FaultContext], Fault]:
        def fault(context: FaultContext) -> Fault:
            inside = [context.leader] * leader + context.random_followers(others)
            return network.NetworkPartition(context.target, [group.name for group in inside], kind=kind)

        return fault

    def cut_edge(context: FaultContext) -> Fault:
        edge = find_instances(context.target.endpoints(), [EDGE])
        return network.NetworkPartition(context.target, [context.leader.name], edge)

    needs = (network.partition_skip_reason,)
    duration = f"for {HANG_S:.0f} s"
    return [
        Drill(
            name="partition-leader",
            title=f"partition the leader and one follower from the other three groups {duration}",
            row="bounds: 2-3 partition with the leader in the minority",
            fault=cut_off(True, 1),
            bound=BOUND_SLOW,
            groups_min=5,
            preconditions=needs,
        ),
        Drill(
            name="leader-alone",
            title=f"isolate the leader from all other groups {duration}",
            row="bounds: partition",
            fault=cut_off(True, 0),
            bound=BOUND_SLOW,
            preconditions=needs,
        ),
        Drill(
            name="leader-deaf",
            title=f"drop all traffic from the other groups to the leader {duration}",
            row="bounds: leader's inbound traffic dropped",
            fault=cut_off(True, 0, network.INTO),
            bound=BOUND_SLOW,
            preconditions=needs,
        ),
        Drill(
            name="leader-mute",
            title=f"drop all traffic from the leader to the other groups {duration}",
            row="bounds: leader's outbound traffic dropped",
            fault=cut_off(True, 0, network.OUT_OF),
            bound=BOUND_SLOW,
            preconditions=needs,
        ),
        Drill(
            name="partition-edge",
            title=f"cut the leader off from the proxies, rpc-nodes and ingresses {duration}, while Raft is intact",
            row="the leader commits, but users cannot reach it",
            fault=cut_edge,
            bound=BOUND_NOT_SERVING,
            preconditions=needs,
        ),
        Drill(
            name="partition-followers",
            title=f"partition two followers from the other three groups {duration}",
            row="partition with the leader in the majority",
            fault=cut_off(False, 2),
            expect=StreamExpectation.UNAFFECTED,
            groups_min=5,
            preconditions=needs,
        ),
        Drill(
            name="everybody-alone",
            title=f"isolate every group from all others for {HALT_S:.0f} s",
            row="op-conductor: total partition",
            fault=lambda context: network.FullIsolation(context.target, HALT_S),
            expect=StreamExpectation.HALTS,
            preconditions=needs,
        ),
    ]


def _commit_stage_drills() -> list[Drill]:
    """Return the drills that crash a process of the leader group at each stage of a commit."""
    when = {
        fault_points.BEFORE_APPEND: "before a flashblock is appended to the Raft log",
        fault_points.BEFORE_PUBLISH: "after a flashblock is committed, before it is published",
        fault_points.AFTER_PUBLISH: "after a flashblock is published",
        fault_points.BEFORE_SEAL: "after the block is built, before it is committed",
        fault_points.DURING_SEAL: "after the block is committed, before its op-node is notified",
        fault_points.BEFORE_INSERT: "after the block is committed, before it is inserted",
    }

    def fault(fault_point: str) -> Callable[[FaultContext], Fault]:
        return lambda context: fault_point_faults.crash_at(context.target, context.leader, fault_point)

    def at(share: float) -> Callable[[FaultContext], Fault]:
        return lambda context: KillAtFlashblock(context.target, context.leader, share)

    timed_kills = [
        Drill(
            name=f"kill-at-{which}-flashblock",
            title=f"SIGKILL the leader's conductor right after the {which} flashblock of a block",
            row="op-conductor: the outcome depends on when in the block the leader dies",
            fault=at(share),
            bound=BOUND_CONDUCTOR,
            preconditions=(single_flashblock_skip_reason,),
        )
        for which, share in (("first", 0.0), ("middle", 0.5), ("last", 1.0))
    ]
    return timed_kills + [
        Drill(
            name=f"dies-{fault_point}",
            title=f"crash the leader's {fault_points.FAULT_POINTS[fault_point]} {text}",
            row="kill at every stage of a commit",
            fault=fault(fault_point),
            bound=BOUND_MEMBER,
            preconditions=(
                partial(fault_point_faults.fault_points_skip_reason, actor=fault_points.FAULT_POINTS[fault_point]),
            ),
        )
        for fault_point, text in when.items()
    ]


def _host_drills() -> list[Drill]:
    """Return the drills for clock jumps, slow or full disks, and damaged files."""

    def clock(offset_s: float, all_groups: bool) -> Callable[[FaultContext], Fault]:
        return lambda context: clock_jump(
            context.target, context.all_groups() if all_groups else [context.leader], offset_s
        )

    def damage(
        kind: str, damage_files: Callable[[Path], None], actors: Sequence[str]
    ) -> Callable[[FaultContext], Fault]:
        return lambda context: FileDamage(context.target, kind, select_victims([context.leader], actors), damage_files)

    def behind(context: FaultContext) -> Fault:
        hold_s = BEHIND_BLOCKS * context.target.endpoints().block_time_s
        return lose_groups(context.target, [context.random_followers(1)[0].name], hold_s)

    clocks = [
        Drill(
            name=f"clock-{direction}-{scope}",
            title=f"shift the wall clock of {'all groups' if scope == 'all' else 'the leader'} by {offset:+.0f} s, "
            "then restore it",
            row="clock jump ±2 s",
            fault=clock(offset, scope == "all"),
            bound=BOUND_MEMBER,
            preconditions=(fault_point_faults.fault_points_skip_reason,),
        )
        for direction, offset in (("ahead", 2.0), ("back", -2.0))
        for scope in ("leader", "all")
    ]
    return [
        *clocks,
        *(
            Drill(
                name=f"wrong-clock-{direction}",
                title=f"set the leader's clock five minutes {direction} for 5 s",
                row="wrong clock on one node",
                fault=clock(offset, all_groups=False),
                preconditions=(fault_point_faults.fault_points_skip_reason,),
            )
            for direction, offset in (("ahead", 300.0), ("back", -300.0))
        ),
        Drill(
            name="slow-disk-leader",
            title=f"delay each sync of the leader's journal and chain stores by {SLOW_SYNC_S * 1000:.0f} ms for 5 s",
            row="slow disk on one node",
            fault=lambda context: slow_disk(context.target, [context.leader], SLOW_SYNC_S),
            bound=BOUND_SLOW_DISK,
            preconditions=(fault_point_faults.fault_points_skip_reason,),
        ),
        Drill(
            name="slow-disk-follower",
            title=f"delay each sync of a follower's journal and chain stores by {SLOW_SYNC_S * 1000:.0f} ms for 5 s",
            row="slow disk on one node",
            fault=lambda context: slow_disk(context.target, context.random_followers(1), SLOW_SYNC_S),
            expect=StreamExpectation.UNAFFECTED,
            preconditions=(fault_point_faults.fault_points_skip_reason,),
        ),
        Drill(
            name="full-disk-leader",
            title="fill the leader's disk completely for 10 s",
            row="full disk on one node",
            fault=lambda context: FullDisk(context.target, context.leader),
            bound=BOUND_MEMBER,
            preconditions=(full_disk.full_disk_skip_reason,),
        ),
        Drill(
            name="full-disk-follower",
            title="fill a follower's disk completely for 10 s",
            row="full disk on one node",
            fault=lambda context: FullDisk(context.target, context.random_followers(1)[0]),
            expect=StreamExpectation.UNAFFECTED,
            preconditions=(full_disk.full_disk_skip_reason,),
        ),
        Drill(
            name="torn-journal",
            title="kill the leader's conductor and leave its last journal record half-written",
            row="torn journal",
            fault=damage("torn journal", tear_next_record, ["conductor"]),
            preconditions=(remote_hosts_skip_reason,),
        ),
        Drill(
            name="altered-journal",
            title="kill the leader's conductor and corrupt a byte in the middle of its journal",
            row="corrupt journal: it is rejected, and the node rejoins from its peers",
            fault=damage("altered journal", corrupt_middle_byte, ["conductor"]),
            preconditions=(remote_hosts_skip_reason,),
        ),
        Drill(
            name="zeroed-journal",
            title="kill the leader's conductor and zero 4 KiB in the middle of its journal",
            row="corrupt journal: it is rejected, and the node rejoins from its peers",
            fault=damage("zeroed journal", zero_middle_block, ["conductor"]),
            preconditions=(remote_hosts_skip_reason,),
        ),
        Drill(
            name="torn-chain",
            title="kill the leader's builder and fallback EL and leave their last stored block half-written",
            row="torn chain store",
            fault=damage("torn chain store", tear_last_record, ["builder", "fallback-el"]),
            preconditions=(remote_hosts_skip_reason,),
        ),
        Drill(
            name="altered-chain",
            title="kill the leader's builder and fallback EL and corrupt a byte in the middle of their chain stores",
            row="corrupt chain store: it is set aside, and the chain is fetched from peers",
            fault=damage("altered chain store", corrupt_middle_byte, ["builder", "fallback-el"]),
            preconditions=(remote_hosts_skip_reason,),
        ),
        Drill(
            name="reset-follower",
            title="restart a follower with an empty disk while the chain keeps growing",
            row="outage: a reset node races to catch up",
            fault=lambda context: FileDamage(
                context.target, "wiped", select_victims(context.random_followers(1), ACTORS), wipe_directory
            ),
            expect=StreamExpectation.UNAFFECTED,
            preconditions=(remote_hosts_skip_reason,),
        ),
        Drill(
            name="follower-behind",
            title=f"keep a follower down for {BEHIND_BLOCKS} blocks; it must then catch up",
            row="a follower down for 200 blocks",
            fault=behind,
            expect=StreamExpectation.UNAFFECTED,
            slow=True,
        ),
    ]


DRILLS_BY_TOPIC: dict[str, Sequence[Drill]] = {
    "The leader": _leader_drills(),
    "A follower": _follower_drills(),
    "The quorum": _quorum_drills(),
    "The network": _network_drills(),
    "Crashes during a commit": _commit_stage_drills(),
    "Clocks, disks and files": _host_drills(),
    "Chain store and sync": (*store_drills(), *sync_drills()),
    "Incidents and floods": incident_drills(),
    "Operations": (*backup_drills(), *rotation_drills(), dev_methods_drill(), *rollout_drills(), *scale_drills()),
}
DRILLS: tuple[Drill, ...] = tuple(
    on_victims_hosts(drill) if any(fnmatch.fnmatchcase(drill.name, name) for name in ON_VICTIMS_HOSTS) else drill
    for drills in DRILLS_BY_TOPIC.values()
    for drill in drills
)
CATALOGUE: dict[str, Drill] = {drill.name: drill for drill in DRILLS}
ALL = "all"


def create_own_part(target: DrillTarget, actor_names: list[str], drill: str, leader: str, seed: int) -> Fault:
    """Return a drill's fault for those of its victims that run on this host."""
    fault = create_seeded(CATALOGUE[drill], target, leader, seed)
    fault.victims = [victim for victim in fault.victims if f"{victim.group}/{victim.actor}" in actor_names]
    return fault


def select_drills(names: Sequence[str]) -> list[Drill]:
    """Return the drills that match these names or glob patterns (``kill-*``), without duplicates.

    The name `all` selects every drill that is not slow and leaves the cluster running.

    Raises:
        DrillError: If a name matches no drill.
    """
    found: dict[str, Drill] = {}
    for name in names:
        if name == ALL:
            matching = [drill for drill in DRILLS if not drill.slow and not drill.destroys_cluster]
        else:
            matching = [drill for drill in DRILLS if fnmatch.fnmatchcase(drill.name, name)]
        if not matching:
            raise DrillError(f"no drill named {name!r}; see: flashblocks drill list")
        found.update({drill.name: drill for drill in matching})
    return list(found.values())
