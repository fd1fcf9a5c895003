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

from flashblocks.actors.conductor.adoption import readmission_commands
from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.conductor.events import OverrideEndedEvent, OverrideStartedEvent
from flashblocks.conductor.proposals import COMMIT_S_MAX, is_permanent_rejection
from flashblocks.replicated_state.commands import Accepted, EpochClaimed, StateChange
from flashblocks.replicated_state.standalone import StandaloneStateMachine

REMINDER_INTERVAL_S: Final = 10.0
"""How often the log says that no majority stands behind what is published."""
ACTIVATION_WAIT_S_MAX: Final = 3.0
"""How long a leader that lost its majority may take to notice: the lease is well below a second."""
ACTIVATION_POLL_S: Final = 0.05
RETRY_S: Final = 0.05


class LeaderOverride:
    """One conductor's override. `wanted` is what the operator said last; the ledgers know whether it is in force."""

    def __init__(self, state_selector: StateSelector, control: ControlLoop, log: Any) -> None:
        self._state_selector, self._raft, self._control, self._log = state_selector, state_selector.raft, control, log
        self._node = state_selector.raft.node_id
        self.requested = False
        self.readmitting = False
        self._raft.on_state_change(self._on_state_change)

    # The operator's word

    async def set(self, requested: bool) -> None:
        """What `conductor_overrideLeader` says; returns when it has its effect."""
        async with self._state_selector.override_lock:
            self._log.error("LEADER OVERRIDE: no majority stands behind this node's answers", override=requested)
            if requested and not self._state_selector.override_active:
                self.requested = True
                await self._activate()
            elif not requested and self.requested:
                await self._deactivate()

    async def _activate(self) -> None:
        if await self._has_quorum():
            self._log.error("OVERRIDE without effect on the chain: a majority is there", leader=self._raft.leader())
            return
        if self._state_selector.standalone is None:
            async with asyncio.timeout(ACTIVATION_WAIT_S_MAX):
                state, log = await self._raft.state_and_unapplied_commands()
            self._state_selector.standalone = StandaloneStateMachine(state, log, self._node)
        self._lead_standalone()

    async def _has_quorum(self) -> bool:
        """Whether somebody leads with a majority; a leader that has just lost it gets the time to notice."""
        now = asyncio.get_running_loop().time
        deadline = now() + ACTIVATION_WAIT_S_MAX
        while self._raft.leader() is not None:
            members = self._raft.members()
            if 2 * sum(member.connected for member in members) > len(members) or now() > deadline:
                return True
            await asyncio.sleep(ACTIVATION_POLL_S)
        return False

    def _lead_standalone(self) -> None:
        """Lead alone: everybody in this group hears what it would hear of a claim."""
        assert self._state_selector.standalone is not None
        self._state_selector.override_active = True
        state = self._state_selector.standalone.state
        index = None if state.open_block is None else state.open_block.last_index
        self._log.error("OVERRIDE IN FORCE", epoch=state.epoch, sealed=state.head_number, open_index=index)
        self._control.dispatch(OverrideStartedEvent())
        self._state_selector.notify(EpochClaimed(self._state_selector.standalone.epoch, self._node))

    async def _deactivate(self) -> None:
        """Stop; what was made alone is kept until a majority takes it in, or contradicts it."""
        if self._state_selector.override_active:
            await self._control.stop_sequencer()
            self._state_selector.override_active = False
            self._control.dispatch(OverrideEndedEvent(sequencer_stopped=True))
        self.requested = False
        standalone = self._state_selector.standalone
        self._log.error("OVERRIDE ENDED", kept_to=None if standalone is None else standalone.state.head_number)

    async def run_reminder(self) -> None:
        """Say from time to time that the override is still in force."""
        while True:
            await asyncio.sleep(REMINDER_INTERVAL_S)
            if self._state_selector.override_active:
                sealed, epoch = (
                    self._state_selector.replicated_state.head_number,
                    self._state_selector.replicated_state.epoch,
                )
                self._log.error("OVERRIDE STILL IN FORCE: no majority has this", sealed=sealed, epoch=epoch)

    # Raft's word

    def _on_state_change(self, change: StateChange, replayed: bool) -> None:
        if self._state_selector.standalone is None:
            self._state_selector.notify(change, replayed)
        elif isinstance(change, EpochClaimed) and change.node == self._node:
            if change.epoch > self._state_selector.standalone.epoch and not replayed:
                self._control.tasks.spawn(
                    self._rejoin_quorum(change, self._state_selector.standalone), "end the override"
                )
        elif change.node == self._node and self.readmitting:
            pass  # what is taken in here was published long ago
        elif not self._state_selector.standalone.is_consistent_with(change):
            self._discard_standalone_state(change, self._state_selector.standalone)
            self._state_selector.notify(change, replayed)

    def _discard_standalone_state(self, change: StateChange, standalone: StandaloneStateMachine) -> None:
        """A majority goes on without what was made here: its word counts."""
        was_active = self._state_selector.override_active
        self._state_selector.standalone, self._state_selector.override_active, self.requested = None, False, False
        self._log.error(
            "OVERRIDE ENDED BY A MAJORITY: blocks made alone are replaced",
            first=standalone.base_number + 1,
            last=standalone.state.head_number,
            open_index=None if standalone.state.open_block is None else standalone.state.open_block.last_index,
            epoch=change.epoch,
            leader=change.node,
        )
        if was_active:
            self._control.dispatch(OverrideEndedEvent(sequencer_stopped=False))  # the control loop stops the op-node

    async def _rejoin_quorum(self, claimed: EpochClaimed, standalone: StandaloneStateMachine) -> None:
        """Our claim is committed by a majority: have it take in what was made alone, and lead as anybody does."""
        async with self._state_selector.override_lock:
            if self._state_selector.standalone is not standalone or self.readmitting:
                return
            self.readmitting = True
            try:
                if self._state_selector.override_active:
                    await self._control.stop_sequencer()
                    self._control.dispatch(OverrideEndedEvent(sequencer_stopped=True))
                complete = await self._commit_standalone_blocks(claimed.epoch, standalone)
                while complete is None and self._raft.is_leader and self._state_selector.standalone is standalone:
                    await asyncio.sleep(RETRY_S)
                    complete = await self._commit_standalone_blocks(claimed.epoch, standalone)
            finally:
                self.readmitting = False
            if self._state_selector.standalone is not standalone:
                return
            if complete is None:
                self._log.error("OVERRIDE: the majority is gone again", in_force=self._state_selector.override_active)
                if self._state_selector.override_active:
                    self._lead_standalone()
                return
            self._state_selector.standalone, self._state_selector.override_active, self.requested = None, False, False
            self._log.error("OVERRIDE ENDED: a majority is back", epoch=claimed.epoch, complete=complete)
            self._state_selector.notify(claimed)

    async def _commit_standalone_blocks(self, epoch: int, standalone: StandaloneStateMachine) -> bool | None:
        """Whether all of it is committed now; None where that is not known and may be tried again."""
        first = self._raft.replicated_state.head_number + 1
        async for number, command in readmission_commands(
            standalone, first, epoch, self._node, self._control.adopter.fetch
        ):
            outcome = None if command is None else await self._raft.propose(command, COMMIT_S_MAX)
            if isinstance(outcome, Accepted):
                continue
            if outcome is not None and not is_permanent_rejection(outcome):
                return None
            last = standalone.state.head_number
            self._log.error("OVERRIDE: not taken in, to be replaced", block=number, last=last, outcome=str(outcome))
            return False
        self._log.error("OVERRIDE: what was made alone is taken in", first=first, last=standalone.state.head_number)
        return True
