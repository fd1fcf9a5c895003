"""The rewinds that an operator or a development chain asks for."""

from flashblocks.conductor.actions import CompleteOperatorRequestAction, ProposeAction
from flashblocks.conductor.context import StepContext
from flashblocks.conductor.events import ProposalResultEvent, RewindRequestedEvent
from flashblocks.conductor.proposals import COMMIT_S_MAX, NOT_LEADER, commit_error_message
from flashblocks.replicated_state.commands import Rewind


class OperatorRewinds:
    """Proposes each request at once, and responds with the outcome."""

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._proposals: dict[int, ProposeAction] = {}  # by token

    def on_requested(self, request: RewindRequestedEvent, *, is_allowed: bool) -> None:
        """Propose the rewind if this node is allowed to, and refuse it otherwise."""
        context = self._context
        if not is_allowed:
            context.emit(CompleteOperatorRequestAction(request.token, NOT_LEADER))
            return
        new_epoch = context.raft_status.replicated_state.epoch + 1
        rewind = Rewind(new_epoch, context.node, request.number, request.block_hash, request.reason)
        self._proposals[request.token] = ProposeAction(rewind, COMMIT_S_MAX)
        context.emit(self._proposals[request.token])

    def on_proposal_result(self, event: ProposalResultEvent) -> bool:
        """Respond to the request, and return whether the proposal was one of these."""
        token = next((token for token, each in self._proposals.items() if each is event.request), None)
        if token is not None:
            epoch = self._proposals.pop(token).command.epoch
            self._context.emit(CompleteOperatorRequestAction(token, commit_error_message(event.outcome), epoch))
        return token is not None
