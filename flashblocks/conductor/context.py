"""The inputs and outputs of one step of the conductor's core, and the matching of results to requests."""

from collections.abc import Callable
from typing import Final

from flashblocks.conductor.actions import Action
from flashblocks.conductor.events import RaftStatus
from flashblocks.conductor.successors import PeerReports

NEVER: Final = float("inf")


class StepContext:
    """The inputs of the current step, and the collector of its outputs.

    Only `ConductorCore` sets the inputs. Its parts read them, and call `emit` and `schedule_tick`; they pass no state
    to each other through the context.
    """

    __slots__ = ("actions", "next_tick_at", "node", "now", "peers", "raft_status", "random")

    random: Callable[[], float]
    """Returns a random number from 0 to 1."""

    def __init__(self, node: str, peers: PeerReports, raft_status: RaftStatus) -> None:
        self.node = node
        self.peers = peers
        self.raft_status = raft_status
        self.now = 0.0
        self.actions: list[Action] = []
        self.next_tick_at = NEVER
        """The earliest time that was passed to `schedule_tick` in this step."""

    def start_step(self, raft_status: RaftStatus, now: float, random: Callable[[], float]) -> None:
        """Set the inputs of a new step and clear the outputs."""
        self.raft_status = raft_status
        self.now = now
        self.random = random
        self.actions = []
        self.next_tick_at = NEVER

    def emit(self, action: Action) -> None:
        """Add an action to the step's output."""
        self.actions.append(action)

    def schedule_tick(self, at_s: float) -> None:
        """Request a tick no later than `at_s`."""
        self.next_tick_at = min(self.next_tick_at, at_s)


class RequestSlot[RequestT: Action]:
    """At most one request in flight, whose result its sender is waiting for.

    A result event carries the action that requested it. The slot compares that action by identity, because equal
    requests are common: the poller and a sync pass send the same status query, and a retry equals the abandoned request
    whose result may still arrive.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.request: RequestT | None = None

    @property
    def in_flight(self) -> bool:
        """Whether a result is awaited."""
        return self.request is not None

    def send(self, request: RequestT) -> None:
        """Emit the request and await its result."""
        self.request = request
        self._context.emit(request)

    def hold(self, request: RequestT) -> None:
        """Await the result of a request that another part of the core carries out."""
        self.request = request

    def complete(self, request: Action) -> bool:
        """Free the slot and return True if `request` is the awaited one; return False for any other request."""
        if request is not self.request:
            return False
        self.request = None
        return True

    def abandon(self) -> None:
        """Free the slot, so that the result of the request in flight is ignored."""
        self.request = None
