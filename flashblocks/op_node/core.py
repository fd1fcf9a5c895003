"""The op-node's core: one door, facts in, decisions out.

While its group leads, the sequencer's steps are handed out one at a time (`driver`). Committed payloads of others are
imported in the order of the chain (`payload_queue`), and what is missing between them is fetched. Both move one engine:
who is moving it has it alone until the outcome is known.

Every fact ends in `_advance`, which does whatever has become possible (level-triggered).
"""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from flashblocks.op_node.deposits import DepositRefused
from flashblocks.op_node.driver import (
    PREFIX_MISMATCH,
    AskOpenBlock,
    Commit,
    Insert,
    Phase,
    SealBlock,
    SequencerDriver,
    StartBuild,
    StartRefused,
    Step,
)
from flashblocks.op_node.facts import (
    Answer,
    AskLeader,
    Decision,
    DepositPlaced,
    DepositsForced,
    Done,
    DropStep,
    Fact,
    Failed,
    Fetch,
    GoBack,
    HeadDoubted,
    Import,
    LeaderOverridden,
    LookAtHead,
    LookUp,
    NoteUncommitted,
    PayloadArrived,
    RecoverModeSet,
    Request,
    SafeLagBound,
    StartAsked,
    StopAsked,
    Tick,
    WakeAt,
)
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.labels import Labels
from flashblocks.op_node.payload_queue import Arrival, PayloadQueue
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import RollupConfig
from flashblocks.op_node.schedule import SEALING_DURATION_S
from flashblocks.story import Story
from flashblocks.wire.engine import Envelope, ForkchoiceState

STOP_S_MAX: Final = 0.5
"""How long a stop waits for a commit or an insertion that is under way."""
LOOK_RETRY_S: Final = 0.25


class Core:
    """See the module's docstring. `starts_itself`: sequence from the first head on, as there is no conductor."""

    def __init__(
        self,
        config: RollupConfig,
        l1: SimulatedL1,
        sealing_duration_s: float = SEALING_DURATION_S,
        starts_itself: bool = False,
    ) -> None:
        self.config, self.l1 = config, l1
        self.driver = SequencerDriver(config, l1, sealing_duration_s)
        self.queue = PayloadQueue()
        self.labels = Labels(config.genesis)
        self.overridden = False
        self._starts_itself = starts_itself
        self._step: Step | None = None
        self._engine_has: Request | None = None
        self._arrived: deque[PayloadArrived] = deque()
        self._back: deque[GoBack] = deque()
        self._look_at_s: float | None = None
        self._filling = self._fetching = False
        self._stopping: list[int] = []
        self._stop_by_s = 0.0
        self._now = 0.0
        self._out: list[Decision] = []
        self.story = Story(self, _weight)
        """Its last facts and decisions."""

    @property
    def head(self) -> L2BlockRef | None:
        """The engine's head; None until it was seen."""
        return self.driver.head

    def forkchoice(self, head: L2BlockRef) -> ForkchoiceState:
        """What the engine is told along with this head: no label is above it."""
        safe, finalized = (min(label, head, key=_height) for label in (self.labels.safe, self.labels.finalized))
        return ForkchoiceState(head.hash, safe.hash, finalized.hash)

    def step(self, event: Fact, now: float) -> list[Decision]:
        """Take in one fact at this time (Unix seconds) and say what to do, in order."""
        if self.story.is_full:
            self.story.start_segment()
        self._out, self._now = [], now
        match event:
            case StartAsked(token, block_hash):
                self._start_asked(AskLeader(token, block_hash))
            case StopAsked(token):
                self._stop_asked(token)
            case PayloadArrived():
                self._arrived.append(event)
            case GoBack():
                self._back.append(event)
            case DepositPlaced(number, deposit_id, deposit):
                self.l1.place(number, deposit_id, deposit)
            case DepositsForced(token, transactions):
                self._force(token, transactions)
            case HeadDoubted():
                self._look_at_s = now
            case LeaderOverridden():
                self.overridden = True
            case RecoverModeSet(on):
                self.driver.recover_mode = on
            case SafeLagBound(blocks):
                self.driver.max_safe_lag = blocks
            case Done(request, answer):
                self._end(request)
                self._done(request, answer)
            case Failed(request):
                self._end(request)
                self._failed(request, event)
            case Tick():
                pass
        self._advance()
        self.story.record(now, event, None, self._out)
        return self._out

    def check(self) -> None:
        """Assert what must hold between any two facts."""
        self.driver.check()
        assert self.driver.active or self._step is None
        assert not self._stopping or self.driver.stopping

    def _answer(self, token: int, refusal: str = "", arrival: Arrival | None = None) -> None:
        if token:
            self._out.append(Answer(token, refusal, arrival))

    def _force(self, token: int, transactions: tuple[bytes, ...]) -> None:
        refusal = ""
        try:
            for transaction in transactions:
                self.driver.forced.add(transaction)
        except DepositRefused as refused:
            refusal = str(refused)
        self._answer(token, refusal)

    # The sequencer

    def _start_asked(self, asked: AskLeader) -> None:
        if self.overridden:
            self._start(asked)
        else:
            self._out.append(asked)

    def _start(self, asked: AskLeader) -> None:
        try:
            self.driver.start(self._now, asked.block_hash)
        except StartRefused as refused:
            self._answer(asked.token, str(refused))
        else:
            self._answer(asked.token)

    def _stop_asked(self, token: int) -> None:
        if not self.driver.active:
            self._answer(token, "sequencer not running")
            return
        if not self._stopping:
            self._stop_by_s = self._now + STOP_S_MAX
        self._stopping.append(token)
        self.driver.stop()

    def _commit_failed(self, step: Commit, failed: Failed) -> None:
        if self.overridden and PREFIX_MISMATCH not in failed.text:
            # What was streamed goes first, overridden or not; nothing else that a conductor says or does not counts.
            self._out.append(NoteUncommitted(step.envelope.payload.block_number, failed.text))
            self.driver.on_committed(self._now, step.job)
        elif failed.refused:
            self.driver.on_commit_refused(self._now, step.job, failed.text)
        else:
            self.driver.on_commit_unknown(self._now, step.job)

    # What became of a request

    def _end(self, request: Request) -> None:
        if request is self._engine_has:
            self._engine_has = None
        if request is self._step:
            self._step = None

    def _done(self, request: Request, answer: Any) -> None:
        driver, now = self.driver, self._now
        match request:
            case AskLeader(token):
                self._start(request) if answer else self._answer(token, "sequencer is not the leader, aborting")
            case AskOpenBlock(job):
                driver.on_open_block(now, job, answer)
            case StartBuild(job):
                driver.on_build_started(now, job, answer)
            case SealBlock(job):
                driver.on_sealed(now, job, answer)
            case Commit(job):
                driver.on_committed(now, job)
            case Insert(job):
                driver.on_inserted(now, job, answer)
                self._set_head(answer)
            case Import(arrived, arrival):
                self._set_head(answer)
                self._answer(arrived.token, arrival=arrival)
            case GoBack(token):
                self._went_back(answer)
                self._answer(token)
            case LookAtHead():
                head, safe, finalized = answer
                self.labels.resume(safe, finalized)
                self._set_head(head)
            case LookUp(arrived):
                if answer is not None:
                    self.queue.learn(arrived.envelope.payload.block_number, answer)
                self._judge(arrived)
            case Fetch():
                self._fetching = False
                self._arrived.append(PayloadArrived(answer))

    def _failed(self, request: Request, failed: Failed) -> None:
        driver, now = self.driver, self._now
        if failed.syncing:
            self._look_at_s = now
        match request:
            case AskLeader(token):
                self._answer(token, f"sequencer leader check failed: {failed.text}")
            case AskOpenBlock(job) if self.overridden:
                driver.on_open_block(now, job, None)
            case Commit():
                self._commit_failed(request, failed)
            case AskOpenBlock(job) | StartBuild(job) | SealBlock(job) | Insert(job):
                driver.on_failed(now, job)
            case Import(arrived) if arrived.before:  # the engine has not followed: one after the other
                each = [PayloadArrived(envelope) for envelope in arrived.before]
                self._arrived.extendleft(reversed([*each, PayloadArrived(arrived.envelope, arrived.token)]))
            case LookUp(arrived) | Import(arrived):
                self._not_taken(arrived, failed.text)
            case GoBack(token):
                self._answer(token, failed.text)
            case LookAtHead():
                self._look_at_s = now + LOOK_RETRY_S
            case Fetch():
                self._fetching = False

    # The chain

    def _not_taken(self, arrived: PayloadArrived, text: str) -> None:
        self._answer(arrived.token, text)
        self._look_at_s = self._now  # the engine may be behind what we believe

    def _set_head(self, head: L2BlockRef) -> None:
        self.queue.on_head(head)
        self.labels.on_head(head, self.l1.head(self._now).number)
        self.driver.safe_number = self.labels.safe.number
        self.driver.on_head(self._now, head)
        self._filling = True
        if self._starts_itself:
            self._starts_itself = False
            self.driver.start(self._now, head.hash)

    def _went_back(self, head: L2BlockRef) -> None:
        """What was being built, or was about to be committed, is of a chain that is no more."""
        if self._step is not None:
            self._end(self._step)
            self._out.append(DropStep())
        self.labels.go_back(head)
        self.driver.head = None  # also where the head stays: its successor is begun anew
        self._set_head(head)

    def _take(self, arrived: PayloadArrived) -> None:
        """Import a payload, keep it until its turn, or find that it is known."""
        number, first = arrived.envelope.payload.block_number, (*arrived.before, arrived.envelope)[0].payload
        if self.head is not None and arrived.before and first.parent_hash == self.head.hash:
            self._grant(Import(arrived, Arrival.NEXT))
        elif arrived.before:
            each = [PayloadArrived(envelope) for envelope in arrived.before]
            self._arrived.extendleft(reversed([*each, PayloadArrived(arrived.envelope, arrived.token)]))
        elif self.head is None:
            self._not_taken(arrived, "the head of the engine is not known yet")
        elif number < self.head.number and not self.queue.knows(number):
            self._grant(LookUp(arrived))  # we were not there when that block came
        else:
            self._judge(arrived)

    def _judge(self, arrived: PayloadArrived) -> None:
        assert self.head is not None
        arrival = self.queue.add(arrived.envelope, self.head)
        if arrival in (Arrival.NEXT, Arrival.REPLACES):
            self._grant(Import(arrived, arrival))
            return
        self._answer(arrived.token, arrival=arrival)
        if arrival is not Arrival.KNOWN:
            self._filling = True

    # What has become possible

    def _advance(self) -> None:
        self._end_stop()
        self._move_chain()
        wake = [
            self._next_step(),
            self._look_at_s if self._engine_has is None else None,
            self._stop_by_s if self._stopping else None,
        ]
        self._fill_gaps()
        times = [at_s for at_s in wake if at_s is not None]
        if times:
            self._out.append(WakeAt(min(times)))

    def _end_stop(self) -> None:
        """Answer who waits for the sequencer's end; what it was about to do is given up when that takes too long."""
        if self._stopping and self._now >= self._stop_by_s:
            self.driver.abandon()
        if self.driver.active:
            return
        if self._step is not None:
            self._end(self._step)
            self._out.append(DropStep())
        for token in self._stopping:
            self._answer(token)
        self._stopping.clear()

    def _grant(self, request: Request) -> None:
        if isinstance(request, Import | Insert):  # committed, whatever the engine is going to say
            before = request.arrived.before if isinstance(request, Import) else ()
            last = request.arrived.envelope if isinstance(request, Import) else request.envelope
            for envelope in (*before, last):
                self.driver.forced.in_a_block(envelope.payload.transactions)
        self._engine_has = request
        self._out.append(request)

    def _move_chain(self) -> None:
        """Look at the engine's head when that is due; else import what is next."""
        while self._engine_has is None:
            if self._back:
                self._grant(self._back.popleft())
            elif self._look_at_s is not None and self._now >= self._look_at_s:
                self._look_at_s = None
                self._grant(LookAtHead())
            elif self.head is not None and (waiting := self.queue.next(self.head)) is not None:
                self._grant(Import(PayloadArrived(waiting), Arrival.NEXT))
            elif self._arrived:
                self._take(self._arrived.popleft())
            else:
                return

    def _next_step(self) -> float | None:
        """Hand out the sequencer's next step if none is under way; the time to try again where it is not due."""
        moves_engine = self.driver.phase in (Phase.START, Phase.INSERT)
        if self._step is not None or (moves_engine and self._engine_has is not None):
            return None
        self._step = self.driver.next(self._now)
        if self._step is None:
            return self.driver.wake_at
        if moves_engine:
            self._grant(self._step)
        else:
            self._out.append(self._step)
        return None

    def _fill_gaps(self) -> None:
        """Fetch the lowest missing block, once for every reason to look for one."""
        if self._filling and not self._fetching and self._engine_has is None and self.head is not None:
            self._filling = False
            missing = self.queue.missing(self.head)
            if missing:
                self._fetching = True
                self._out.append(Fetch(missing[0]))


def _height(block: L2BlockRef) -> int:
    return block.number


def _weight(fact: Fact) -> int:
    """How many bytes of payloads a fact holds on to."""
    match fact:
        case PayloadArrived(envelope, _, before):
            return sum(map(_size, (envelope, *before)))
        case Done(_, Envelope() as sealed):
            return _size(sealed)
    return 0


def _size(envelope: Envelope) -> int:
    return sum(map(len, envelope.payload.transactions))
