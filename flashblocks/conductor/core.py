"""The conductor's core: one door, facts in, decisions out.

Leadership, claims, closed sockets and commits are facts, and after each of them everything is looked at again
(level-triggered): whether an epoch is to be claimed, what the control table says, whether the op-node is level with the
ledger. So nothing on the way from a lost leader to the next flashblock waits for a timer; a slow tick tells what only
time can tell (silence, the watchdog).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from flashblocks.conductor.candidates import Peers
from flashblocks.conductor.claiming import Claims
from flashblocks.conductor.facts import (
    Adopted,
    Applied,
    Began,
    Decision,
    Ended,
    Fact,
    FilledUp,
    ForkFound,
    HandedOver,
    Leadership,
    Offered,
    OpNodeLinked,
    OpNodeTold,
    OverrideBegan,
    OverrideEnded,
    Paused,
    PeerTold,
    Proposed,
    Pushed,
    Resumed,
    Retired,
    RollupBoostLinked,
    RollupBoostTold,
    Running,
    SequencerStarted,
    SequencerStopped,
    StandBack,
    Standing,
    StopSequencer,
    StopWaiting,
    Tick,
    TransferAsked,
    TransferEnded,
    WakeAt,
    WentBack,
)
from flashblocks.conductor.health import READINESS_OF, Health, HealthLimits, HealthMonitor, Readiness, Sickness
from flashblocks.conductor.levelling import Levelling
from flashblocks.conductor.questions import FOLLOWERS_TICK_S, TICK_S, Questions
from flashblocks.conductor.reorgs import FORCED, Reorgs
from flashblocks.conductor.sequencer import Start
from flashblocks.conductor.situation import Situation
from flashblocks.conductor.streaming import Streaming
from flashblocks.conductor.table import Acting, Action, Control
from flashblocks.conductor.transfers import Transfers
from flashblocks.conductor.watchdog import ProgressWatchdog
from flashblocks.ledger.commands import Appended, Claimed, Event, Restored, Rewound, Sealed
from flashblocks.story import Story

OWN_WISH: Final = 0
"""The token of the control loop's own transfers."""
NEVER: Final = float("inf")


class Core:
    """See the module's docstring. `cadence_s`: of flashblocks and blocks; `draw` gives numbers from 0 to 1.

    `rewindable`: a development chain, of which no block is ever final.
    """

    def __init__(
        self,
        node: str,
        peers: Iterable[str],
        standing: Standing,
        limits: HealthLimits,
        cadence_s: tuple[float, float],
        check_interval_s: float,
        draw: Callable[[], float],
        *,
        paused: bool = False,
        follows_reorgs: bool = False,
        rewindable: bool = False,
    ) -> None:
        self.situation = Situation(node, Peers(peers), standing)
        self.control = Control(paused=paused)
        self.health = HealthMonitor(limits)
        self.watchdog = ProgressWatchdog(*cadence_s)
        self.streaming = Streaming(self.situation)
        self.transfers = Transfers(self.situation)
        self._claims = Claims(self.situation)
        self._levelling = Levelling(self.situation)
        self._reorgs = Reorgs(self.situation, followed=follows_reorgs)
        self.story = Story(self, _weight, draw, omitted_fields=("body",))
        """Its last facts and decisions."""
        self.questions = Questions(self.situation, check_interval_s, limits.silence_s_max)
        self._running = False
        self.op_node_up = self._boost_up = False
        self._start: Start | None = None
        self._stop: StopSequencer | None = None
        self._stuck_to = 0
        self._reluctant = False
        self._wake = NEVER
        self._rewinding = False
        self.forks = ""
        """Which rules begin when, by the own op-node."""
        self._rewindable = rewindable

    @property
    def epoch(self) -> int | None:
        """The epoch in which this node publishes, or None."""
        return self.streaming.publisher.epoch

    @property
    def tick_s(self) -> float:
        """When to say again that time has passed."""
        return FOLLOWERS_TICK_S if self._follows else TICK_S

    @property
    def _follows(self) -> bool:
        return not self.control.leader and self.control.settled

    @property
    def final_number(self) -> int:
        """The newest block that the op-node knows to be final, as blocks are sealed; 0 where none ever is."""
        return self.situation.final_number

    @property
    def sealing_epoch(self) -> int | None:
        """The epoch in which payloads of the own op-node may be sealed, or None."""
        return None if self.situation.rewinding else self.epoch

    def step(self, fact: Fact, standing: Standing, now: float) -> list[Decision]:
        """Take in one fact at this time (seconds, of a clock that never jumps) and say what to do, in order."""
        if self.story.is_full:
            self.story.start_segment()
        situation = self.situation
        situation.standing, situation.now = standing, now
        out = situation.out = []
        if self._take_in(fact, now):
            self._advance(now)
        self.story.record(now, fact, standing, out)
        return out

    def check(self) -> None:
        """Assert what must hold between any two steps."""
        busy = self.control.busy
        assert self._start is None or (busy is not None and busy.action is Action.START)
        assert self.epoch is None or self.epoch <= self.situation.standing.ledger.epoch

    def _take_in(self, fact: Fact, now: float) -> bool:
        """Whether something may have become possible by it."""
        match fact:
            case Tick():
                pass
            case Applied(event, replayed):
                self._applied(event, replayed, now)
                return not replayed or isinstance(event, Restored)
            case OpNodeTold():
                self._op_node_told(fact, now)
            case PeerTold(node, report):
                return self.situation.peers.on_report(node, report)
            case RollupBoostTold():
                self._rollup_boost_told(fact, now)
            case Offered(frame):
                self.streaming.offered(frame)
                return False
            case Proposed(asked, outcome):
                if asked.frame is not None:
                    self.streaming.proposed(fact)
                    return False
                if not self._reorgs.proposed(asked):
                    self._claims.ended(asked, outcome)
            case ForkFound():
                self._reorgs.found(fact, self.epoch)
            case Leadership(leading):
                self._leadership(leading)
            case OpNodeLinked(up):
                self._op_node_linked(up, now)
            case RollupBoostLinked(up):
                self._rollup_boost_linked(up, now)
            case SequencerStarted() | SequencerStopped() | Pushed() | FilledUp() | WentBack() | Adopted():
                self._op_node_answered(fact, now)
            case TransferAsked():
                self.transfers.ask(fact)
            case HandedOver():
                self._handed_over(fact)
            case _:
                self._operator_said(fact)
        return True

    def _operator_said(self, fact: Fact) -> None:
        control = self.control
        match fact:
            case Running(running):
                self._running = running
                self._levelling.wanted = running
            case Paused():
                control.paused = True
            case Resumed(active):
                if active is not None:
                    control.on_active(active)
                control.paused = False
            case Retired():
                control.stopped = True
            case OverrideBegan():
                control.on_leadership(True)
            case OverrideEnded(stopped):
                if stopped:
                    control.on_active(False)
                control.on_leadership(self.situation.standing.elected)
                self._follow()
                self._levelling.wanted = True

    # Ledger and leadership

    def _applied(self, event: Event, replayed: bool, now: float) -> None:
        self.streaming.applied(event, replayed)
        if replayed and not isinstance(event, Restored):
            return
        if isinstance(event, Rewound):
            self._levelling.rewound()
            self._reorgs.following = event.reason == FORCED and event.node == self.situation.node
            self.control.on_rewound(now)
        if isinstance(event, Claimed | Rewound):
            self._claimed(event, now)
        elif isinstance(event, Appended | Sealed):
            self.watchdog.on_commit(now, own=event.node == self.situation.node)
        if isinstance(event, Sealed | Restored):
            self._levelling.wanted = True

    def _claimed(self, event: Claimed | Rewound, now: float) -> None:
        own = event.epoch == self.epoch
        self.watchdog.on_claim(now, own)
        if not own:
            return
        self.control.on_claimed()
        if self.situation.standing.overridden:
            self.streaming.tell_all()  # what only this node's log has is new to rollup-boost

    def _leadership(self, leading: bool) -> None:
        self._claims.on_leadership(leading)
        if self.situation.standing.overridden:
            return  # the operator's word counts; a claim is made all the same, so that a majority takes in what is here
        busy = self.control.busy
        if leading and busy is not None and busy.action is Action.STOP:
            self.situation.out.append(StopWaiting())  # a hung op-node takes its time-out; leading is more urgent now
            self._stop = None
            self._acted(False)
        self.control.on_leadership(leading)
        if not leading:
            self._follow()

    def _follow(self) -> None:
        self.streaming.leadership_lost()
        self.watchdog.on_follower()

    # The group

    def _op_node_linked(self, up: bool, now: float) -> None:
        self.op_node_up = up
        self._levelling.saw(None)
        self.health.on_op_node(now, up)
        if up:
            self.questions.op_node_linked()
            self._levelling.wanted = True
        else:
            self.control.on_active(False)  # a dead op-node does not sequence, and a new one starts stopped

    def _op_node_told(self, fact: OpNodeTold, now: float) -> None:
        status = fact.status
        self.questions.op_node_told(fact.asked)
        if status is not None and self.op_node_up:
            self.health.on_op_node_answer(
                now, status.head_number, status.head_timestamp, status.peers, status.safe_timestamp
            )
            self.watchdog.on_head(status.head_timestamp)
            self.situation.final_number = 0 if self._rewindable else status.final_number
            self.forks = status.forks
            self._reorgs.told(status, self.epoch)
            if self.control.busy is None and fact.asked.actions == self.control.actions:
                self.control.on_active(status.active)
        if fact.asked is not self._levelling.asked:
            self._levelling.saw(status)
            behind = status is not None and status.head_number < self.situation.standing.ledger.head_number
            self._levelling.wanted = self._levelling.wanted or behind
        else:
            adopts = self._reorgs.following or not self.control.active
            epoch = self.epoch if adopts else None  # our claim proves that the ledger is complete
            self._levelled(self._levelling.told(status, epoch, self.control.actions))

    def _op_node_answered(self, fact: Fact, now: float) -> None:
        match fact:
            case SequencerStarted():
                if self._start is not None:
                    ok = self._start.answered(fact)
                    if ok is not None:
                        self._started(ok, silent=fact.silent)
                    elif self._levelling.asked is None:
                        self._levelling.begin(self.control.actions)
            case SequencerStopped(asked, ok):
                if asked is self._stop:
                    self._stopped(ok or not self.op_node_up)
            case Pushed(asked, ok):
                if ok:
                    self.health.on_head(now, asked.block.number, now)
                if asked is self._levelling.asked:
                    self._levelled(self._levelling.pushed(fact, self.control.actions))
            case FilledUp(asked):
                if asked is self._levelling.asked:
                    self._levelling.filled_up(self.control.actions)
            case WentBack(asked):
                if asked is self._levelling.asked:
                    self._levelling.went_back(fact, self.control.actions)
            case Adopted(asked, ok, final):
                if ok or final:
                    self._stuck_to = 0 if ok else asked.number
                if asked is self._levelling.asked:
                    self._levelled(self._levelling.adopted(fact, self.control.actions))

    def _levelled(self, level: bool | None) -> None:
        if level and self._reorgs.following:
            self._reorgs.following = False
            self.streaming.tell_leadership()  # what it built meanwhile had no place yet
        if level is None or self._start is None or not self._start.levels:
            return
        if level:
            self._start.level()
        else:
            self._started(False)

    def _rollup_boost_linked(self, up: bool, now: float) -> None:
        self._boost_up = up
        if up:
            self.streaming.tell_all()
        else:
            self.health.on_rollup_boost(now, None)

    def _rollup_boost_told(self, fact: RollupBoostTold, now: float) -> None:
        self.questions.boost_told(fact.asked)
        if fact.asked is None:
            self.watchdog.silent_block = fact.silent
            if fact.silent:
                self.watchdog.on_work(now)
        if fact.status is not None and self._boost_up:
            self.health.on_rollup_boost(now, fact.status)
            self.watchdog.builder = fact.status == 200

    # Actions

    def _begin(self, acting: Acting) -> None:
        self.situation.out.append(Began(acting))
        if acting.action is Action.START:
            self._start = Start(self.situation, levels=self._levelling.follows)
        elif acting.action is Action.STOP:
            self._ask_to_stop()
        else:
            self.transfers.ask(TransferAsked(OWN_WISH, acting.target))

    def _ask_to_stop(self) -> None:
        self._stop = StopSequencer()
        self.situation.out.append(self._stop)

    def _started(self, ok: bool, *, silent: bool = False) -> None:
        self._start = None
        self._acted(ok, silent=silent)

    def _stopped(self, ok: bool) -> None:
        self._stop = None
        busy = self.control.busy
        if busy is not None and busy.action is Action.STOP_AND_TRANSFER:
            self.control.on_active(not ok)
            self._acted(True)
        else:
            self._acted(ok)

    def _handed_over(self, fact: HandedOver) -> None:
        if fact.asked.first:
            self._claims.ended(fact.asked, None)
            return
        token, ok = self.transfers.handed_over(fact)
        if not ok:
            self.streaming.tell_all()  # its offers were refused meanwhile: we still lead
        self._transferred(token, ok)

    def _transferred(self, token: int, ok: bool) -> None:
        busy = self.control.busy
        if token != OWN_WISH:
            self.situation.out.append(TransferEnded(token, ok))
        elif ok and busy is not None and busy.action is Action.STOP_AND_TRANSFER:
            # Leadership first: our op-node can commit nothing from here on, and its successor need not wait for it.
            self._ask_to_stop()
        else:
            self._acted(ok)

    def _acted(self, ok: bool, *, silent: bool = False) -> None:
        busy = self.control.busy
        assert busy is not None
        self.control.on_done(self.situation.now, ok, self.story.random(), silent=silent)
        self.situation.out.append(Ended(busy, ok))

    # What has become possible

    def _advance(self, now: float) -> None:
        situation, standing = self.situation, self.situation.standing
        situation.wake = NEVER
        if self._rewinding and not situation.rewinding:
            self.streaming.tell_leadership()  # what was refused meanwhile is offered again
        self._rewinding = situation.rewinding
        self.health.on_ledger(now, standing.ledger.head_number)
        self.control.on_health(self._verdict(now))
        self._consider_standing_back()
        if self.transfers.wishes:
            self._hand_on()
        if not self._running:
            return
        if self._claims.wanted:
            self._claims.advance()
        control = self.control
        self.questions.ask_op_node(control.health, control.actions, is_up=self.op_node_up, follows=self._follows)
        if self._boost_up:
            self.questions.ask_boost()
        if self._levelling.wanted and self.op_node_up:
            self._levelling.advance(self.control.active and self.control.leader, self.control.actions)
        self._act(now)
        if situation.wake != self._wake:
            self._wake = situation.wake
            if self._wake < NEVER:
                situation.out.append(WakeAt(self._wake))

    def _verdict(self, now: float) -> Health:
        verdict = self.health.health(now)
        if self.situation.peers.outvote(self.forks):
            sickness = Sickness.OTHER_FORKS  # after one of them its blocks would be nobody else's
        elif self.watchdog.stuck(now) and not self.control.paused:
            sickness = Sickness.NO_PROGRESS
        elif self.situation.standing.ledger.head_number < self._stuck_to:
            sickness = Sickness.LAGGING  # on blocks that a majority did not take, until the ledger is beyond them
        elif self.situation.standing.disk_slow:
            sickness = Sickness.DISK_SLOW
        else:
            return verdict
        return Health(sickness, min(verdict.readiness, READINESS_OF[sickness], key=lambda readiness: readiness.value))

    def _consider_standing_back(self) -> None:
        unfit = self.control.readiness in (Readiness.UNABLE, Readiness.BEHIND) or self.situation.peers.alone is not None
        reluctant = unfit and not self.situation.standing.alone
        if reluctant != self._reluctant:
            self._reluctant = reluctant
            self.situation.out.append(StandBack(reluctant))

    def _hand_on(self) -> None:
        for token, ok in self.transfers.advance():
            self._transferred(token, ok)

    def _act(self, now: float) -> None:
        control, situation = self.control, self.situation
        while not control.settled:
            if control.busy is not None or situation.standing.changing:
                return
            judged = []
            if control.leader and not situation.standing.overridden:
                judged = situation.peers.candidates(now, situation.standing.voters)
            acting = control.next(now, judged)
            if acting is None:
                return
            self._begin(acting)
            if self.transfers.wishes:
                self._hand_on()


def _weight(fact: Fact) -> int:
    """How many bytes of flashblocks a fact holds on to."""
    match fact:
        case Offered(frame):
            return len(frame.body)
        case Applied(Appended(body=body)):
            return len(body)
    return 0
