"""The sequencer loop as a sans-I/O state machine.

One step is in flight at a time: query the open block, start a build, seal, commit, insert. `next_step` returns each
step once. The core executes it and reports the outcome through the matching `on_…` method with the step's job number. A
report for a job that has been dropped is ignored.

A block is inserted only after it is committed, so a sequencer that loses leadership has nothing to roll back.
"""

from contextlib import suppress
from enum import Enum
from typing import Final

import msgspec

from flashblocks.op_node import actions
from flashblocks.op_node.attributes import next_attributes
from flashblocks.op_node.deposits import DepositRejected
from flashblocks.op_node.forced_deposits import ForcedDeposits
from flashblocks.op_node.l1 import SimulatedL1
from flashblocks.op_node.origin import NextOriginRequired, catch_up_origin, select_origin
from flashblocks.op_node.references import L2BlockRef
from flashblocks.op_node.rollup import MAX_SEQUENCER_DRIFT_S, RollupConfig
from flashblocks.op_node.schedule import SEALING_DURATION_S, build_start_time, seal_start_time, skip_missed_slots
from flashblocks.op_node.slot_clock import Slot, SlotClock
from flashblocks.wire.engine import Envelope, PayloadAttributes
from flashblocks.wire.seal_request import SealRequest

TEMPORARY_ERROR_S: Final = 1.0
"""Upstream op-node's delay after a temporary error.

We back off to it gradually, since a failover cannot spare a second.
"""
RETRY_DELAYS_S: Final = (0.05, 0.1, 0.25, 0.5, TEMPORARY_ERROR_S)
CLOCK_SET_BACK_S_MIN: Final = TEMPORARY_ERROR_S
"""A step that is due this much later than the schedule allows shows that the wall clock was set back."""
UNKNOWN_COMMIT_RETRY_S: Final = 0.1
PREFIX_MISMATCH: Final = "prefix mismatch"
PREFIX_RESEALS_MAX: Final = 5
"""Consecutive reseals after a prefix mismatch before the block is restarted."""
COMMIT_REJECTIONS_MAX: Final = 3
"""Rejections of one payload after which it is abandoned and the block is restarted."""
SKIPPED_ORIGIN_LAG_S_MAX: Final = 60
"""How far the L1 origin may lag while slots may be skipped.

After a restart without that option, the origin jumps only beyond the sequencer drift, where upstream's never is.
"""


class StartRejected(Exception):
    """admin_startSequencer was rejected. The message matches upstream op-node's."""


class ResumePoint(msgspec.Struct, frozen=True):
    """Where a new leader continues the open block, as returned by `flashblocks_openBlock`."""

    number: int
    payload_id: bytes
    parent_hash: bytes
    attributes: PayloadAttributes
    last_index: int


class NoOpenBlock(msgspec.Struct, frozen=True):
    """The replicated state has no open block. A new block uses this era (rewind counter)."""

    era: int


class Phase(Enum):
    """The sequencer step that is next or in flight."""

    QUERY = "ask"
    START = "start"
    SEAL = "seal"
    COMMIT = "commit"
    INSERT = "insert"


class SequencerDriver:
    """Builds consecutive blocks while active. `head` is the execution client's current head."""

    def __init__(self, config: RollupConfig, l1: SimulatedL1, sealing_duration_s: float = SEALING_DURATION_S) -> None:
        self._config = config
        self._l1 = l1
        self._sealing_duration_s = sealing_duration_s
        self.clock = SlotClock()
        self.head: L2BlockRef | None = None
        self.active = False
        self.stopping = False
        self.max_safe_lag = 0
        """Building pauses when the head is this many blocks ahead of the safe head; 0 means no limit."""
        self.safe_number = 0
        self.recover_mode = False
        self.skip_gap_before = 0
        """Skip missed slots while the next block is due before this Unix time, so that a gap is skipped once."""
        self.deposits_synced_number: int | None = None
        """The newest L1 block whose deposits are all known, which the origin does not pass; None for no limit."""
        self.forced = ForcedDeposits(is_forked=config.genesis_number > 0)
        self._era = 0
        self._job = 0
        self._step_in_flight = False
        self._due = 0.0
        self._phase = Phase.QUERY
        self._open_block: ResumePoint | None = None
        self._attributes: PayloadAttributes | None = None
        self._payload_id: bytes | None = None
        self._envelope: Envelope | None = None
        self._reseals = self._rejections = self._failures = 0

    def start(self, now: float, block_hash: bytes) -> None:
        """Start sequencing on `block_hash`, which must be the head. Raises StartRejected otherwise or if running."""
        if self.active and not self.stopping:
            raise StartRejected("sequencer already running")
        if self.stopping:
            raise StartRejected("sequencer is stopping")
        if self.head is None:
            raise StartRejected(f"no prestate, cannot determine if sequencer start at 0x{block_hash.hex()} is safe")
        if self.head.hash != block_hash:
            raise StartRejected(
                f"block hash does not match: head 0x{self.head.hash.hex()}, received 0x{block_hash.hex()}"
            )
        self.active = True
        self._restart(now)

    def stop(self) -> bool:
        """Stop building. Return True if stopped immediately, or False if a commit or insert is still in flight.

        In the latter case the core waits a bounded time for `active` to become False, then calls `abandon`. Idempotent.
        """
        if self.active and self._phase in (Phase.COMMIT, Phase.INSERT):
            self.stopping = True
            return False
        self.abandon()
        return True

    def abandon(self) -> None:
        """Stop immediately, even with a step in flight. If the block was committed, the conductor will deliver it."""
        self.active = self.stopping = False
        self._restart(0.0)

    @property
    def wake_at(self) -> float | None:
        """When the next step is due, or None while inactive or while a step is in flight."""
        return self._due if self.active and not self._step_in_flight else None

    @property
    def era(self) -> int:
        """The era (rewind count) that the conductor last reported."""
        return self._era

    @property
    def phase(self) -> Phase:
        """The step that is next or in flight."""
        return self._phase

    def next_step(self, now: float) -> actions.SequencerStep | None:
        """Return the step that is due at `now` and mark it as in flight, or return None."""
        if not self.active or self._step_in_flight or self.head is None:
            return None
        wait_s_max = self._config.block_interval_ms(self.head) / 1000 + CLOCK_SET_BACK_S_MIN
        if self.clock.skips_slots and self._due - now > wait_s_max:
            self._due = now
            if self._phase is Phase.SEAL:
                self._restart(now)
        if now < self._due:
            return None
        step = self._create_step(now, self.head)
        self._step_in_flight = step is not None
        return step

    def _create_step(self, now: float, head: L2BlockRef) -> actions.SequencerStep | None:
        if self._phase is Phase.QUERY:
            return actions.QueryOpenBlockAction(self._job)
        if self._phase is Phase.START:
            return self._start_build(now, head)
        if self._phase is Phase.SEAL:
            assert self._payload_id is not None
            assert self._attributes is not None
            return actions.SealBlockAction(
                self._job, self._payload_id, self._config.payload_version(self._attributes.timestamp)
            )
        assert self._envelope is not None
        return (
            actions.CommitPayloadAction(self._job, self._envelope)
            if self._phase is Phase.COMMIT
            else actions.InsertPayloadAction(self._job, self._envelope)
        )

    def _start_build(self, now: float, head: L2BlockRef) -> actions.StartBuildAction | None:
        config = self._config
        resumed = self._open_block
        step_s = config.block_interval_ms(head) / 1000
        if resumed is None and 0 < self.max_safe_lag <= head.number - self.safe_number:
            self._due = now + step_s
            return None
        if resumed is None and now < self.clock.first_block_at <= now + CLOCK_SET_BACK_S_MIN:
            self._due = self.clock.first_block_at
            return None
        slot = self._next_slot(now, head)
        time_ms, due_ms = slot.time_ms, slot.due_ms
        if resumed is None:
            due = build_start_time(now, due_ms / 1000, step_s)
            if due > now:
                self._due = due
                return None
            try:
                origin = select_origin(config, self._l1, head, now, time_ms, self.deposits_synced_number, due_ms)
            except NextOriginRequired:
                self._due = now + TEMPORARY_ERROR_S
                return None
            may_skip = self.clock.skips_slots or self.skip_gap_before
            lag_s = due_ms // 1000 - origin.block.timestamp
            if lag_s > (SKIPPED_ORIGIN_LAG_S_MAX if may_skip else MAX_SEQUENCER_DRIFT_S):
                origin = catch_up_origin(self._l1, origin, now, due_ms // 1000, self.deposits_synced_number)
            attributes = self.clock.mark(now, head, slot, next_attributes(config, self._l1, head, origin, time_ms))
            with suppress(DepositRejected):  # the rpc-node learns why when it queues the deposits too
                for deposit in slot.deposits:
                    self.forced.add(deposit, attributes.gas_limit)
            transactions = attributes.transactions + self.forced.for_next_block(attributes.gas_limit)
            self._attributes = msgspec.structs.replace(attributes, transactions=transactions, era=self._era)
            if self.recover_mode:
                self._attributes = msgspec.structs.replace(self._attributes, no_tx_pool=True)
        else:
            self._attributes = resumed.attributes
        if due_ms != time_ms:
            self._attributes = msgspec.structs.replace(self._attributes, due_ms=due_ms)
        return actions.StartBuildAction(self._job, head, self._attributes)

    def _next_slot(self, now: float, head: L2BlockRef) -> Slot:
        if self._open_block is not None:
            return self.clock.resume_slot(now, head, round(self._open_block.attributes.time_s * 1000))
        if (slot := self.clock.next_slot(now, self._era, head)) is not None:
            return slot
        time_ms = self._config.next_time_ms(head)
        if time_ms < self.skip_gap_before * 1000:
            time_ms = skip_missed_slots(now, time_ms, self._config.block_interval_ms(head))
        return Slot(time_ms, time_ms)

    def on_seal_request(self, now: float, request: SealRequest) -> None:
        """Pass a request to the clock, and apply it to the block in progress."""
        head = self.head
        if request.required_tx and self._attributes is not None and head and head.number + 1 == request.number:
            return
        self.clock.add_request(now, request)
        if self._phase is Phase.START and head and request.covers(head.number + 1, head.timestamp):
            self._due = now
        self._seal_if_requested(now)

    def _seal_if_requested(self, now: float) -> None:
        if self._phase is not Phase.SEAL or self.head is None or self._attributes is None:
            return
        if self.clock.is_seal_requested(now, self._era, self.head.number + 1, self._attributes.timestamp):
            self._due = now

    def on_open_block(self, now: float, job: int, response: ResumePoint | NoOpenBlock | None) -> None:
        """Handle the conductor's response: resume the open block, or start a new one."""
        if not self._finish_step(job):
            return
        open_block = response if isinstance(response, ResumePoint) else None
        if response is not None:
            self._era = response.attributes.era if isinstance(response, ResumePoint) else response.era
        if open_block is not None and self.head is not None and open_block.parent_hash != self.head.hash:
            if open_block.number > self.head.number:
                # The replicated state is ahead, and the conductor is about to send the missing payloads.
                self._schedule_retry(now)
                return
            open_block = None
        self._open_block = open_block
        if open_block is None and self.head is not None:
            now = self.clock.start_after_query(now, self._era, self.head)
        self._enter_phase(Phase.START, now)

    def on_build_started(self, now: float, job: int, payload_id: bytes) -> None:
        """Schedule the seal for shortly before the block is due, or for now if it was requested."""
        if not self._finish_step(job) or self._attributes is None:
            return
        self._payload_id = payload_id
        self._enter_phase(Phase.SEAL, seal_start_time(now, self._attributes.due_s, self._sealing_duration_s))
        self._seal_if_requested(now)

    def on_sealed(self, now: float, job: int, envelope: Envelope) -> None:
        """Store the payload that the engine returned and proceed to commit it, unless a quorum has sealed it."""
        if self._finish_step(job):
            self._envelope = envelope
            self._enter_phase(Phase.INSERT if envelope.is_sealed else Phase.COMMIT, now)

    def on_committed(self, now: float, job: int) -> None:
        """Proceed to insert the payload, which a quorum has now committed."""
        if self._finish_step(job):
            self._enter_phase(Phase.INSERT, now)

    def on_commit_rejected(self, now: float, job: int, text: str) -> None:
        """Handle a definite rejection of the commit. After a prefix mismatch, reseal immediately."""
        if not self._finish_step(job):
            return
        if self.stopping:
            self.abandon()
            return
        if PREFIX_MISMATCH in text and self._reseals < PREFIX_RESEALS_MAX:
            self._reseals += 1
            self._envelope = None
            self._enter_phase(Phase.SEAL, now, keep_failures=True)
            return
        self._rejections += 1
        if PREFIX_MISMATCH in text or self._rejections >= COMMIT_REJECTIONS_MAX:
            self._restart_with_backoff(now)
        else:
            self._schedule_retry(now)

    def on_commit_unknown(self, now: float, job: int) -> None:
        """Handle a commit with an unknown outcome by retrying the same payload, never a different one."""
        if not self._finish_step(job):
            return
        if self.stopping:
            self.abandon()
            return
        self._due = now + UNKNOWN_COMMIT_RETRY_S

    def on_inserted(self, now: float, job: int, head: L2BlockRef) -> None:
        """Start the next block. The open-block query is skipped, since no other node can have opened it."""
        if not self._finish_step(job):
            return
        self.head = head
        if self.stopping:
            self.abandon()
            return
        self._clear()
        start_at = self.clock.on_inserted(now, self._era, head)
        self._enter_phase(Phase.START, start_at)

    def on_failed(self, now: float, job: int) -> None:
        """Handle a failure or unknown outcome of any step except a commit.

        The insert of a committed payload is retried. After an earlier step, the block restarts with the open-block
        query, because the engine may have lost the build.
        """
        if not self._finish_step(job):
            return
        if self.stopping:
            self.abandon()
        elif self._phase is Phase.INSERT:
            assert self._envelope is not None
            self._envelope = msgspec.structs.replace(self._envelope, is_sealed=False)  # the engine may have lost it
            self._schedule_retry(now)
        else:
            self._restart_with_backoff(now)

    def on_head(self, now: float, head: L2BlockRef) -> None:
        """Adopt a head that an import has changed, and drop the build on the old head."""
        if self.head is not None and head.hash == self.head.hash:
            return
        self.head = head
        self.clock.on_head(now, head)
        if self.stopping:
            self.abandon()
        elif self.active:
            self._restart(now)

    def on_rewind(self, now: float, head: L2BlockRef) -> None:
        """Forget the discarded chain. The next `on_head` restarts the block even if the head is unchanged."""
        self.forced.clear()  # otherwise the deposits of a discarded open block would return
        self.head = None
        self.clock.on_rewind(now, self._era, head)

    def check(self) -> None:
        """Raise AssertionError if an invariant is broken."""
        assert not self.stopping or self.active
        assert self.active or not self._step_in_flight
        assert self._phase not in (Phase.COMMIT, Phase.INSERT) or self._envelope is not None
        assert self._phase is not Phase.SEAL or self._payload_id is not None

    def _finish_step(self, job: int) -> bool:
        """Mark the step in flight as finished and return True, or return False if `job` is stale."""
        if job != self._job or not self._step_in_flight:
            return False
        self._step_in_flight = False
        return True

    def _enter_phase(self, phase: Phase, due: float, keep_failures: bool = False) -> None:
        self._phase = phase
        self._due = due
        if not keep_failures:
            self._failures = 0

    def _schedule_retry(self, now: float) -> None:
        self._due = now + RETRY_DELAYS_S[min(self._failures, len(RETRY_DELAYS_S) - 1)]
        self._failures += 1

    def _restart_with_backoff(self, now: float) -> None:
        """Abandon the block and, after a backoff, restart it with the open-block query."""
        failures = self._failures
        self._restart(now)
        self._failures = failures
        self._schedule_retry(now)

    def _restart(self, now: float) -> None:
        self.clock.on_restart()
        self._job += 1
        self._step_in_flight = False
        self._clear()
        self._enter_phase(Phase.QUERY, now)

    def _clear(self) -> None:
        self._open_block = self._attributes = self._payload_id = self._envelope = None
        self._reseals = self._rejections = self._failures = 0
