"""The I/O of a leader override, whose steps `flashblocks.conductor.override` decides: the Raft log, and the logging."""

import asyncio
from collections.abc import Callable
from typing import Final

from flashblocks.actors.conductor.state_selector import StateSelector
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.conductor import events
from flashblocks.conductor.actions import AdoptBlocksAction, OpenStandaloneAction, OverrideTransition, SelectStateAction
from flashblocks.replicated_state.standalone import StandaloneStateMachine
from flashblocks.tracing.logs import Logger

REMINDER_INTERVAL_S: Final = 10.0
"""Interval between log messages warning that published flashblocks are not backed by a quorum."""
ACTIVATION_WAIT_S_MAX: Final = 3.0
"""How long to wait for a leader to notice that it lost its quorum; its lease is well below a second."""
ACTIVATION_POLL_S: Final = 0.05


class OverrideExecutor:
    """Executes the core's actions on the standalone state, and passes their results to `dispatch`."""

    def __init__(
        self,
        state_selector: StateSelector,
        dispatch: Callable[[events.Event], object],
        trace: ConductorTrace,
        log: Logger,
    ) -> None:
        self._selector = state_selector
        self._raft = state_selector.raft
        self._dispatch = dispatch
        self._trace = trace
        self._log = log

    async def open_standalone(self, request: OpenStandaloneAction) -> None:
        """Create the standalone state, unless it exists or the cluster has a quorum."""
        ok = not await self._has_quorum()
        if not ok:
            self._log.error("OVERRIDE has no effect on the chain: the cluster has a quorum", leader=self._raft.leader())
        elif self._selector.standalone is None:
            try:
                async with asyncio.timeout(ACTIVATION_WAIT_S_MAX):
                    state, log = await self._raft.state_and_unapplied_commands()
                self._selector.standalone = StandaloneStateMachine(
                    state, log, self._raft.node_id, self._selector.genesis
                )
            except TimeoutError:
                self._dispatch(events.StandaloneOpenedEvent(request, False, "the Raft log cannot be read; try again"))
                return
        self._dispatch(events.StandaloneOpenedEvent(request, ok))

    async def _has_quorum(self) -> bool:
        """Return whether a leader with a quorum exists, giving one that just lost it time to step down.

        A pending transfer is awaited too, because its target may take over without having noticed an outage.
        """
        now = asyncio.get_running_loop().time
        deadline = now() + ACTIVATION_WAIT_S_MAX
        while (leader := self._raft.leader()) is not None or self._raft.is_transferring:
            voters = [member for member in self._raft.members() if member.voter]
            if leader is not None and (2 * sum(voter.connected for voter in voters) > len(voters) or now() > deadline):
                return True
            await asyncio.sleep(ACTIVATION_POLL_S)
        return False

    def select_state(self, action: SelectStateAction) -> None:
        """Take one step of the override."""
        selector, standalone = self._selector, self._selector.standalone
        assert standalone is not None
        was_active = selector.override_active
        selector.override_active = action.transition is OverrideTransition.STARTED
        if action.transition in (OverrideTransition.REJOINED, OverrideTransition.OUTVOTED):
            selector.standalone = None
            self._raft.reset_uplink()  # the adopted blocks were sent at once, and not at the chain's rate
        self._report(action, standalone)
        if selector.override_active:
            self._trace.on_override_started()
            self._dispatch(events.OverrideStartedEvent())
        elif was_active:
            self._dispatch(events.OverrideEndedEvent(action.transition is OverrideTransition.SUSPENDED))
        if action.change is not None:
            selector.notify(action.change, action.replayed)

    def _report(self, action: SelectStateAction, standalone: StandaloneStateMachine) -> None:
        state, change = standalone.state, action.change
        index = None if state.open_block is None else state.open_block.last_index
        if change is None:
            self._log.error("OVERRIDE ENDED", kept_to=state.head_number)
        elif action.transition is OverrideTransition.STARTED:
            text = "OVERRIDE ACTIVE: leading without a quorum"
            self._log.error(text, epoch=state.epoch, sealed=state.head_number, open_index=index)
        elif action.transition is OverrideTransition.REJOINED:
            complete = self._raft.replicated_state.is_canonical(*state.head)
            self._log.error("OVERRIDE ENDED: a majority is back", epoch=change.epoch, complete=complete)
        else:
            self._log.error(
                "OVERRIDE ENDED BY A MAJORITY: blocks built without a quorum will be replaced",
                first=standalone.base_number + 1,
                last=state.head_number,
                open_index=index,
                epoch=change.epoch,
                leader=change.node,
            )

    async def continue_from(self, request: AdoptBlocksAction) -> None:
        """Continue the standalone state from the op-node's head, whose blocks a restart has taken from it."""
        standalone = self._selector.standalone
        ok = standalone is not None and self._selector.override_active
        if ok and standalone is not None:
            text = "OVERRIDE: continuing from the op-node's head"
            self._log.error(text, block=request.number, ledger=standalone.state.head_number)
            standalone.reset_to_block(request.number, request.block_hash)
        self._dispatch(events.AdoptBlocksResultEvent(request, ok))

    async def run_reminder(self) -> None:
        """Log a periodic warning while the override is active."""
        while True:
            await asyncio.sleep(REMINDER_INTERVAL_S)
            if self._selector.override_active:
                state = self._selector.replicated_state
                text = "OVERRIDE STILL ACTIVE: published blocks are not committed by a quorum"
                self._log.error(text, sealed=state.head_number, epoch=state.epoch)
