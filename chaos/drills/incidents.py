"""Drills modelled on incidents: past outages of large chains, bad traffic, client floods and Ray failures."""

from collections.abc import Callable
from functools import partial

from flashblocks.chaos.clients.senders import Sender
from flashblocks.chaos.drills.definition import Drill, FaultContext
from flashblocks.chaos.expectation import BOUND_MEMBER, BOUND_SLOW, StreamExpectation
from flashblocks.chaos.faults import fault_points
from flashblocks.chaos.faults.bad_request_flood import BadRequestFlood
from flashblocks.chaos.faults.client_floods import FLOODS, ClientFlood
from flashblocks.chaos.faults.operator_actions import DisableBuilder, OperatorRewind, PauseConductors, TransferToPaused
from flashblocks.chaos.faults.outages import FailingTransactions, RayKill, RayProcessKilled, TransferToUnready
from flashblocks.chaos.faults.process import (
    HANG_S,
    KILL,
    CombinedFault,
    Fault,
    LeadershipTransfer,
    SignalFault,
    select_victims,
)
from flashblocks.chaos.faults.upgrade_day import UpgradeDay, upgrade_skip_reason
from flashblocks.chaos.target import remote_hosts_skip_reason


def upgrade_day_drill(rules: str = "") -> Drill:
    """Return the network upgrade drill for the upgrade named by `rules`, or for the chain's next upgrade if empty."""

    def fault(context: FaultContext) -> Fault:
        outdated, *others = context.random_followers(len(context.followers))
        return UpgradeDay(context.target, [*others, context.leader], outdated, rules)

    return Drill(
        name="upgrade-day",
        title="activate an upgrade that one group lacks; kill the leader before, in and after its first block",
        row="network upgrade: one member has an outdated schedule",
        fault=fault,
        groups_min=5,
        slow=True,
        is_irreversible=True,
        preconditions=(remote_hosts_skip_reason, partial(upgrade_skip_reason, wanted=rules)),
    )


def incident_drills() -> list[Drill]:
    """Return all incident drills."""

    def flood(context: FaultContext) -> Fault:
        return CombinedFault([BadRequestFlood(context.target, context.random), _kill_leader_conductor(context)])

    def failing(context: FaultContext) -> Fault:
        endpoints = context.target.endpoints()
        account = endpoints.accounts[-1]
        sender = Sender(endpoints.chain_id, account.address, account.private_key)
        return CombinedFault(
            [FailingTransactions(context.target, sender), LeadershipTransfer(context.target, context.leader)]
        )

    def kill_among_paused(context: FaultContext) -> Fault:
        return CombinedFault(
            [PauseConductors(context.target, context.random_followers(2)), _kill_leader_conductor(context)]
        )

    def client_flood(kind: str) -> Callable[[FaultContext], Fault]:
        def fault(context: FaultContext) -> Fault:
            return CombinedFault(
                [
                    ClientFlood(context.target, context.random_followers(1)[0], kind, context.random),
                    _kill_leader_conductor(context),
                ]
            )

        return fault

    client_floods = [
        Drill(
            name=f"flood-{kind}",
            title=f"flood the public ports and a follower's with {kind.replace('-', ' ')} and kill the leader's "
            "conductor",
            row="flood from untrusted clients during a failover",
            fault=client_flood(kind),
            expect=StreamExpectation.SERVES,
            bound=BOUND_MEMBER,
            preconditions=(remote_hosts_skip_reason,),
        )
        for kind in FLOODS
    ]
    return [
        *client_floods,
        Drill(
            name="handed-to-paused",
            title="transfer leadership to a paused conductor, which must pass it on automatically",
            row="outage: leadership transferred to a conductor that could not act on it",
            fault=lambda context: TransferToPaused(context.target, context.leader, context.random_followers(1)[0]),
            bound=BOUND_SLOW,
        ),
        Drill(
            name="rewind",
            title="rewind two sealed blocks and the open one; subscribers must be notified and the chain must resume",
            row="a sealed block that no node can execute",
            fault=lambda context: OperatorRewind(context.target, context.leader, 2),
            is_irreversible=True,
            bound=BOUND_MEMBER,
        ),
        upgrade_day_drill(),
        Drill(
            name="kill-among-paused",
            title="SIGKILL the leader's conductor while two others are paused; an unpaused one must take over",
            row="op-conductor: paused conductors in an election",
            fault=kill_among_paused,
            bound=BOUND_MEMBER,
            groups_min=5,
        ),
        Drill(
            name="builder-switched-off",
            title=f"disable the leader's builder with debug_setExecutionMode for {HANG_S:.0f} s",
            row="rollup-boost: a builder's blocks are bad but valid (manual action)",
            fault=lambda context: DisableBuilder(context.target, context.leader),
            bound=BOUND_SLOW,
        ),
        Drill(
            name="handed-to-unready",
            title="transfer leadership to a group whose op-node hangs; it must pass leadership on automatically",
            row="outage: leadership transferred to a node that is not ready",
            fault=lambda context: TransferToUnready(context.target, context.leader, context.random_followers(1)[0]),
            bound=BOUND_SLOW,
        ),
        Drill(
            name="builder-diverges",
            title=f"corrupt the state of the leader's builder by one wei for {HANG_S:.0f} s",
            row="builder divergence",
            fault=lambda context: fault_points.BuilderDivergence(context.target, context.leader),
            preconditions=(fault_points.fault_points_skip_reason,),
        ),
        Drill(
            name="failing-transactions",
            title="send transactions that write state and then fail in various ways, during a leadership transfer",
            row="outage: a failing transaction leaves residue in the execution state",
            fault=failing,
        ),
        Drill(
            name="flood",
            title="send hundreds of invalid transactions and calls per second and kill the leader's conductor",
            row="flood of bad transactions and bad RPC during a failover",
            fault=flood,
        ),
        *(
            Drill(
                name=f"ray-kill-{actor}",
                title=f"ray.kill the leader's {actor}; it must be recreated under its name and catch up",
                row="an actor killed through Ray",
                fault=partial(_ray_kill_leader, actor),
                bound=BOUND_MEMBER,
            )
            for actor in ("conductor", "builder")
        ),
        Drill(
            name="kill-gcs",
            title="SIGKILL Ray's GCS and run for 75 s without it; the data path must be unaffected",
            row="Ray head and GCS killed",
            fault=lambda context: RayProcessKilled(context.target, "gcs_server"),
            expect=StreamExpectation.UNAFFECTED,
            destroys_cluster=True,
            is_irreversible=True,
            slow=True,
            preconditions=(remote_hosts_skip_reason,),
        ),
    ]


def _ray_kill_leader(actor: str, context: FaultContext) -> Fault:
    return RayKill(context.target, context.leader, actor)


def _kill_leader_conductor(context: FaultContext) -> Fault:
    return SignalFault(context.target, KILL, select_victims([context.leader], ["conductor"]))
