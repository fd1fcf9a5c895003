"""The conductor's data path, with its traces and the places where a drill may end the process."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from flashblocks.actors.component import fault_points
from flashblocks.actors.conductor.trace import ConductorTrace
from flashblocks.actors.links.frame_client import FrameClient
from flashblocks.actors.links.frame_server import FrameServer
from flashblocks.conductor.events import PublishAction
from flashblocks.replicated_state.commands import Accepted, ProposalOutcome, Rejected
from flashblocks.wire.frames import FlashblockFrame, Frame, RewindFrame, SealedFrame


class Stream:
    """The public stream and the link to the own rollup-boost; `reach` says where a drill may end the process."""

    def __init__(
        self, server: FrameServer, boost: FrameClient, reach: Callable[[str], None], trace: ConductorTrace, log: Any
    ) -> None:
        self.published = 0
        self._reach = reach
        self._server, self._boost = server, boost
        self._trace, self._log = trace, log
        trace.failover.on_finished = lambda told: log.info("failover over", **told)
        self._untraced: list[tuple[FlashblockFrame, float, float]] = []

    def publish(self, publish: PublishAction) -> None:
        """Give a flashblock to every subscriber."""
        self.published += 1
        if publish.republished:
            self._server.publish(publish.frame, known=publish.known_duplicate)
            return
        began = time.time()
        self._reach(fault_points.BEFORE_PUBLISH)
        self._server.publish(publish.frame)
        self._reach(fault_points.AFTER_PUBLISH)
        self._untraced.append((publish.frame, began, time.time()))

    def announce(self, frame: RewindFrame) -> None:
        """Tell every subscriber what was withdrawn."""
        self._server.publish(frame)

    def tell_boost(self, frame: Frame) -> None:
        """Say something to rollup-boost; nothing happens when the link is down."""
        if isinstance(frame, SealedFrame):
            self._reach(fault_points.DURING_SEAL)
        self._boost.send(frame)

    def trace_published(self) -> None:
        """Record what was published, after everybody was told."""
        for frame, began, ended in self._untraced:
            self._trace.published(frame, began, ended)
        self._untraced.clear()

    def offering(self, frame: FlashblockFrame) -> None:
        """A judged flashblock is proposed now."""
        self._trace.offered(frame)
        self._reach(fault_points.BEFORE_APPEND)

    def offered(self, frame: FlashblockFrame, outcome: ProposalOutcome) -> None:
        """What became of it."""
        if isinstance(outcome, Accepted):
            return
        more = {"block": frame.number, "index": frame.index, "reason": outcome.reason, "traceparent": frame.traceparent}
        if isinstance(outcome, Rejected):
            self._trace.refused(frame, outcome.reason.value)
            self._log.warning("flashblock refused", detail=outcome.detail, **more)
        else:
            self._log.warning("flashblock unknown", **more)
