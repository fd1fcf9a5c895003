"""`conductor_overrideLeader`: the operator's word that this group goes on without a majority, and the way back.

While an override is in force, a copy of the ledger of this node alone counts: flashblocks and blocks are accepted by
the same rules and published in the epoch of the last majority, continuing what was streamed, and every later leader's
claim fences them. They are safe against nothing: one process has them.

When a majority is back, its leader hands leadership here before it claims an epoch (`flashblocks.conductor.claiming`),
and what was made alone is committed under this node's own claim. If another one claims nevertheless, its word counts:
what it contradicts is replaced, which is logged block by block.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

from flashblocks.actors.conductor.adoption import readmission
from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.ledger import Ledgers
from flashblocks.conductor.events import OverrideEndedEvent, OverrideStartedEvent
from flashblocks.conductor.proposals import COMMIT_S_MAX, is_permanent_rejection
from flashblocks.replicated_state.commands import Accepted, EpochClaimed, StateChange
from flashblocks.replicated_state.standalone import StandaloneStateMachine

REMINDER_S: Final = 10.0
"""How often the log says that no majority stands behind what is published."""
BEGIN_WAIT_S_MAX: Final = 3.0
"""How long a leader that lost its majority may take to notice: the lease is well below a second."""
BEGIN_POLL_S: Final = 0.05
RETRY_S: Final = 0.05


class Override:
    """One conductor's override. `wanted` is what the operator said last; the ledgers know whether it is in force."""

    def __init__(self, ledgers: Ledgers, control: ControlLoop, log: Any) -> None:
        self._ledgers, self._raft, self._control, self._log = ledgers, ledgers.raft, control, log
        self._node = ledgers.raft.node_id
        self.wanted = False
        self.returning = False
        self._raft.on_event(self._on_event)

    # The operator's word

    async def set(self, wanted: bool) -> None:
        """What `conductor_overrideLeader` says; returns when it has its effect."""
        async with self._ledgers.changing:
            self._log.error("LEADER OVERRIDE: no majority stands behind this node's answers", override=wanted)
            if wanted and not self._ledgers.in_force:
                self.wanted = True
                await self._begin()
            elif not wanted and self.wanted:
                await self._end()

    async def _begin(self) -> None:
        if await self._majority():
            self._log.error("OVERRIDE without effect on the chain: a majority is there", leader=self._raft.leader())
            return
        if self._ledgers.alone is None:
            async with asyncio.timeout(BEGIN_WAIT_S_MAX):
                view, log = await self._raft.whole_log()
            self._ledgers.alone = StandaloneStateMachine(view, log, self._node)
        self._announce()

    async def _majority(self) -> bool:
        """Whether somebody leads with a majority; a leader that has just lost it gets the time to notice."""
        now = asyncio.get_running_loop().time
        deadline = now() + BEGIN_WAIT_S_MAX
        while self._raft.leader() is not None:
            members = self._raft.members()
            if 2 * sum(member.connected for member in members) > len(members) or now() > deadline:
                return True
            await asyncio.sleep(BEGIN_POLL_S)
        return False

    def _announce(self) -> None:
        """Lead alone: everybody in this group hears what it would hear of a claim."""
        assert self._ledgers.alone is not None
        self._ledgers.in_force = True
        view = self._ledgers.alone.state
        index = None if view.open_block is None else view.open_block.last_index
        self._log.error("OVERRIDE IN FORCE", epoch=view.epoch, sealed=view.head_number, open_index=index)
        self._control.tell(OverrideStartedEvent())
        self._ledgers.tell(EpochClaimed(self._ledgers.alone.epoch, self._node))

    async def _end(self) -> None:
        """Stop; what was made alone is kept until a majority takes it in, or contradicts it."""
        if self._ledgers.in_force:
            await self._control.stop_sequencer()
            self._ledgers.in_force = False
            self._control.tell(OverrideEndedEvent(sequencer_stopped=True))
        self.wanted = False
        alone = self._ledgers.alone
        self._log.error("OVERRIDE ENDED", kept_to=None if alone is None else alone.state.head_number)

    async def keep_reminding(self) -> None:
        """Say from time to time that the override is still in force."""
        while True:
            await asyncio.sleep(REMINDER_S)
            if self._ledgers.in_force:
                sealed, epoch = self._ledgers.view.head_number, self._ledgers.view.epoch
                self._log.error("OVERRIDE STILL IN FORCE: no majority has this", sealed=sealed, epoch=epoch)

    # Raft's word

    def _on_event(self, event: StateChange, replayed: bool) -> None:
        if self._ledgers.alone is None:
            self._ledgers.tell(event, replayed)
        elif isinstance(event, EpochClaimed) and event.node == self._node:
            if event.epoch > self._ledgers.alone.epoch and not replayed:
                self._control.tasks.spawn(self._return(event, self._ledgers.alone), "end the override")
        elif event.node == self._node and self.returning:
            pass  # what is taken in here was published long ago
        elif not self._ledgers.alone.is_consistent_with(event):
            self._contradicted(event, self._ledgers.alone)
            self._ledgers.tell(event, replayed)

    def _contradicted(self, event: StateChange, alone: StandaloneStateMachine) -> None:
        """A majority goes on without what was made here: its word counts."""
        was_in_force = self._ledgers.in_force
        self._ledgers.alone, self._ledgers.in_force, self.wanted = None, False, False
        self._log.error(
            "OVERRIDE ENDED BY A MAJORITY: blocks made alone are replaced",
            first=alone.base_number + 1,
            last=alone.state.head_number,
            open_index=None if alone.state.open_block is None else alone.state.open_block.last_index,
            epoch=event.epoch,
            leader=event.node,
        )
        if was_in_force:
            self._control.tell(OverrideEndedEvent(sequencer_stopped=False))  # the control loop stops the op-node

    async def _return(self, claimed: EpochClaimed, alone: StandaloneStateMachine) -> None:
        """Our claim is committed by a majority: have it take in what was made alone, and lead as anybody does."""
        async with self._ledgers.changing:
            if self._ledgers.alone is not alone or self.returning:
                return
            self.returning = True
            try:
                if self._ledgers.in_force:
                    await self._control.stop_sequencer()
                    self._control.tell(OverrideEndedEvent(sequencer_stopped=True))
                complete = await self._take_in(claimed.epoch, alone)
                while complete is None and self._raft.is_leader and self._ledgers.alone is alone:
                    await asyncio.sleep(RETRY_S)
                    complete = await self._take_in(claimed.epoch, alone)
            finally:
                self.returning = False
            if self._ledgers.alone is not alone:
                return
            if complete is None:
                self._log.error("OVERRIDE: the majority is gone again", in_force=self._ledgers.in_force)
                if self._ledgers.in_force:
                    self._announce()
                return
            self._ledgers.alone, self._ledgers.in_force, self.wanted = None, False, False
            self._log.error("OVERRIDE ENDED: a majority is back", epoch=claimed.epoch, complete=complete)
            self._ledgers.tell(claimed)

    async def _take_in(self, epoch: int, alone: StandaloneStateMachine) -> bool | None:
        """Whether all of it is committed now; None where that is not known and may be tried again."""
        first = self._raft.ledger.head_number + 1
        async for number, command in readmission(alone, first, epoch, self._node, self._control.adoption.fetch):
            outcome = None if command is None else await self._raft.propose(command, COMMIT_S_MAX)
            if isinstance(outcome, Accepted):
                continue
            if outcome is not None and not is_permanent_rejection(outcome):
                return None
            last = alone.state.head_number
            self._log.error("OVERRIDE: not taken in, to be replaced", block=number, last=last, outcome=str(outcome))
            return False
        self._log.error("OVERRIDE: what was made alone is taken in", first=first, last=alone.state.head_number)
        return True
