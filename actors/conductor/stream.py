"""The conductor's outgoing frames, with tracing and the fault points at which a drill may kill the process."""

import time
from collections.abc import Callable

from flashblocks.actors.component import fault_points
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.links.websocket.frame_server import FrameServer
from flashblocks.conductor.actions import PublishAction
from flashblocks.replicated_state.commands import Accepted, ProposalOutcome, Rejected
from flashblocks.tracing.logs import Logger
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame, SealedFrame


class StreamOutput:
    """Write frames to the public stream and to the local rollup-boost.

    `reach_fault_point` is called with the name of each point at which a drill may kill the process.
    """

    def __init__(
        self,
        server: FrameServer,
        rollup_boost: FrameClient,
        reach_fault_point: Callable[[str], None],
        trace: ConductorTrace,
        log: Logger,
    ) -> None:
        self.published_count = 0
        self._reach_fault_point = reach_fault_point
        self._server = server
        self._rollup_boost = rollup_boost
        self._trace = trace
        self._log = log
        self._untraced: list[tuple[FlashblockFrame, float, float]] = []

    def publish(self, publish: PublishAction) -> None:
        """Send a flashblock to every subscriber."""
        self.published_count += 1
        if publish.republished:
            self._server.publish(publish.frame, known=publish.known_duplicate)
            return
        started_at = time.time()
        self._reach_fault_point(fault_points.BEFORE_PUBLISH)
        self._server.publish(publish.frame)
        self._reach_fault_point(fault_points.AFTER_PUBLISH)
        self._untraced.append((publish.frame, started_at, time.time()))

    def announce(self, frame: RewindFrame | SealedFrame) -> None:
        """Send a rewind or the committed head to every subscriber."""
        self._server.publish(frame)

    def send_to_rollup_boost(self, frame: Frame) -> None:
        """Send a frame to rollup-boost; the frame is dropped if the connection is down, or is to upstream's."""
        if isinstance(frame, SealedFrame):
            self._reach_fault_point(fault_points.DURING_SEAL)
        if self._rollup_boost.speaks_frames:
            self._rollup_boost.send(frame)

    def trace_published(self) -> None:
        """Record spans for the published flashblocks.

        Called after all frames are sent, to keep tracing off that path.
        """
        for frame, started_at, ended_at in self._untraced:
            self._trace.on_published(frame, started_at, ended_at)
        self._untraced.clear()

    def on_proposing(self, frame: FlashblockFrame) -> None:
        """Record that a validated flashblock is about to be proposed."""
        self._trace.on_proposed(frame)
        self._reach_fault_point(fault_points.BEFORE_APPEND)

    def on_proposal_result(self, frame: FlashblockFrame, outcome: ProposalOutcome) -> None:
        """Log and trace a flashblock proposal that was not accepted."""
        if isinstance(outcome, Accepted):
            return
        fields = {
            "block": frame.number,
            "index": frame.index,
            "reason": outcome.reason,
            "traceparent": frame.traceparent,
        }
        if isinstance(outcome, Rejected):
            self._trace.on_rejected(frame, outcome.reason.value)
            self._log.warning("flashblock rejected", detail=outcome.detail, **fields)
        else:
            self._log.warning("flashblock commit outcome unknown", **fields)
