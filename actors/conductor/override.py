"""`conductor_overrideLeader`: let this group lead without a quorum, and rejoin the quorum afterwards.

While an override is active, this node uses a standalone copy of the state machine. Flashblocks and blocks are validated
by the same rules and published in the last quorum's epoch, continuing the stream, so any later leader's claim fences
them. They have no durability guarantee, because only this process has them.

When a quorum returns, its leader transfers leadership to this node before claiming an epoch
(`flashblocks.conductor.epoch_claim`), and the standalone blocks are committed under this node's claim. If another node
claims an epoch anyway, the quorum wins: conflicting blocks are replaced and logged.
"""

from __future__ import annotations

import asyncio
from typing import Final

from flashblocks.actors.conductor.adoption import readmission_commands
from flashblocks.actors.conductor.control import ControlLoop
from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.conductor.events import OverrideEndedEvent, OverrideStartedEvent
from flashblocks.conductor.proposals import COMMIT_S_MAX, is_permanent_rejection
from flashblocks.replicated_state.commands import Accepted, EpochClaimed, StateChange
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.tracing.logs import Logger

REMINDER_INTERVAL_S: Final = 10.0
"""Interval between log messages warning that published flashblocks are not backed by a quorum."""
ACTIVATION_WAIT_S_MAX: Final = 3.0
"""How long to wait for a leader to notice that it lost its quorum; its lease is well below a second."""
ACTIVATION_POLL_S: Final = 0.05
RETRY_S: Final = 0.05


class LeaderOverride:
    """One conductor's leader override.

    `requested` is the operator's last setting; `StateSelector.override_active` is whether it is in effect.
    """

    def __init__(self, state_selector: StateSelector, control: ControlLoop, trace: ConductorTrace, log: Logger) -> None:
        self._state_selector = state_selector
        self._raft = state_selector.raft
        self._control = control
        self._trace = trace
        self._log = log
        self._node = state_selector.raft.node_id
        self.requested = False
        self.readmitting = False

    # Operator requests

    async def set(self, requested: bool) -> None:
        """Enable or disable the override, returning once the change has taken effect."""
        async with self._state_selector.override_lock:
            self._log.error(
                "LEADER OVERRIDE changed: while it is set, this node acts as leader without a quorum",
                override=requested,
            )
            if requested and not self._state_selector.override_active:
                self.requested = True
                await self._activate()
            elif not requested and self.requested:
                await self._deactivate()

    async def _activate(self) -> None:
        if await self._has_quorum():
            self._log.error("OVERRIDE has no effect on the chain: the cluster has a quorum", leader=self._raft.leader())
            return
        if self._state_selector.standalone is None:
            async with asyncio.timeout(ACTIVATION_WAIT_S_MAX):
                state, log = await self._raft.state_and_unapplied_commands()
            self._state_selector.standalone = StandaloneStateMachine(state, log, self._node)
        self._trace.on_override_started()
        self._lead_standalone()

    async def _has_quorum(self) -> bool:
        """Return whether a leader with a quorum exists, giving one that just lost it time to step down."""
        now = asyncio.get_running_loop().time
        deadline = now() + ACTIVATION_WAIT_S_MAX
        while self._raft.leader() is not None:
            voters = [member for member in self._raft.members() if member.voter]
            if 2 * sum(voter.connected for voter in voters) > len(voters) or now() > deadline:
                return True
            await asyncio.sleep(ACTIVATION_POLL_S)
        return False

    def _lead_standalone(self) -> None:
        """Activate the standalone state and notify the group as if an epoch had been claimed."""
        assert self._state_selector.standalone is not None
        self._state_selector.override_active = True
        state = self._state_selector.standalone.state
        index = None if state.open_block is None else state.open_block.last_index
        self._log.error(
            "OVERRIDE ACTIVE: leading without a quorum", epoch=state.epoch, sealed=state.head_number, open_index=index
        )
        self._control.dispatch(OverrideStartedEvent())
        self._state_selector.notify(EpochClaimed(self._state_selector.standalone.epoch, self._node), False)

    async def _deactivate(self) -> None:
        """End the override. Standalone blocks are kept until a quorum commits or replaces them."""
        if self._state_selector.override_active:
            await self._control.stop_sequencer()
            self._state_selector.override_active = False
            self._control.dispatch(OverrideEndedEvent(sequencer_stopped=True))
        self.requested = False
        standalone = self._state_selector.standalone
        self._log.error("OVERRIDE ENDED", kept_to=None if standalone is None else standalone.state.head_number)

    async def run_reminder(self) -> None:
        """Log a periodic warning while the override is active."""
        while True:
            await asyncio.sleep(REMINDER_INTERVAL_S)
            if self._state_selector.override_active:
                sealed = self._state_selector.replicated_state.head_number
                epoch = self._state_selector.replicated_state.epoch
                self._log.error(
                    "OVERRIDE STILL ACTIVE: published blocks are not committed by a quorum", sealed=sealed, epoch=epoch
                )

    # Changes committed by Raft

    def on_raft_change(self, change: StateChange, replayed: bool) -> None:
        """Pass on a change that Raft committed, unless the standalone state already covers it."""
        if self._state_selector.standalone is None:
            self._state_selector.notify(change, replayed)
        elif isinstance(change, EpochClaimed) and change.node == self._node:
            if change.epoch > self._state_selector.standalone.epoch and not replayed:
                self._control.tasks.spawn(self._rejoin_quorum(change, self._state_selector.standalone), "rejoin quorum")
        elif change.node == self._node and self.readmitting:
            pass  # the readmitted blocks were already published
        elif not self._state_selector.standalone.is_consistent_with(change):
            self._discard_standalone_state(change, self._state_selector.standalone)
            self._state_selector.notify(change, replayed)

    def _discard_standalone_state(self, change: StateChange, standalone: StandaloneStateMachine) -> None:
        """Discard the standalone state because a quorum committed a conflicting change."""
        was_active = self._state_selector.override_active
        self._state_selector.standalone = None
        self._state_selector.override_active = False
        self.requested = False
        self._log.error(
            "OVERRIDE ENDED BY A MAJORITY: blocks built without a quorum will be replaced",
            first=standalone.base_number + 1,
            last=standalone.state.head_number,
            open_index=None if standalone.state.open_block is None else standalone.state.open_block.last_index,
            epoch=change.epoch,
            leader=change.node,
        )
        if was_active:
            self._control.dispatch(OverrideEndedEvent(sequencer_stopped=False))  # the control loop stops the op-node

    async def _rejoin_quorum(self, claimed: EpochClaimed, standalone: StandaloneStateMachine) -> None:
        """Commit the standalone blocks after a quorum accepted this node's claim, then lead normally."""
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
                self._log.error(
                    "OVERRIDE: quorum lost again while committing standalone blocks",
                    in_force=self._state_selector.override_active,
                )
                if self._state_selector.override_active:
                    self._lead_standalone()
                return
            self._state_selector.standalone = None
            self._state_selector.override_active = False
            self.requested = False
            self._log.error("OVERRIDE ENDED: a majority is back", epoch=claimed.epoch, complete=complete)
            self._state_selector.notify(claimed, False)

    async def _commit_standalone_blocks(self, epoch: int, standalone: StandaloneStateMachine) -> bool | None:
        """Return whether all standalone blocks were committed, or None if the outcome is unknown and may be retried."""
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
            self._log.error(
                "OVERRIDE: failed to commit standalone blocks; they will be replaced",
                block=number,
                last=last,
                outcome=str(outcome),
            )
            return False
        self._log.error(
            "OVERRIDE: standalone blocks committed by the quorum", first=first, last=standalone.state.head_number
        )
        return True
