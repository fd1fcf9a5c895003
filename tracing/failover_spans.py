"""The trace of a failover, which the new leader's conductor records: its cause and its consecutive stages."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from itertools import accumulate, pairwise
from typing import Any

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.context import failover_root
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import StageRecorder

TERMS_TRACKED_MAX = 16
COMMITS_TRACKED_MAX = 64
CUT_ERROR_S_MAX = 0.3
"""A leader knows only between which two probes the proxies lost it. A fault this near to its estimate is the cut."""
LABEL_CHARACTERS_MAX = 80
FAULT_LEAD_S_MAX = 1.0
"""How long a fault may precede the last commit: an entry may be under way, and a builder outlives a hung op-node."""
OLD_LEADER_STAGES = (names.STILL_LEADING, names.DETECT, names.LEADERSHIP_TRANSFER)
OVERRIDE_EPOCH_OFFSET = 1 << 63
"""An override continues the last epoch, so its trace id is derived from an epoch that no leader will reach."""


class Detection(msgspec.Struct, frozen=True):
    """Why a leadership ended and when this conductor learned of it. `component` is empty if none failed."""

    cause: str
    component: str
    reason: str
    at: float
    cut_off_s: float = 0.0
    """For how long before `at` the leader's flashblocks had reached no proxy."""


class Gap(msgspec.Struct, frozen=True):
    """A pause in the stream: the last commit before it, who led then, and why that leadership ended."""

    started: float
    leader: str
    detection: Detection

    def shifted(self, seconds: float) -> Gap:
        """Return this gap on a clock that is `seconds` ahead."""
        detection = msgspec.structs.replace(self.detection, at=self.detection.at + seconds)
        return Gap(self.started + seconds, self.leader, detection)


class _Takeover(msgspec.Struct):
    """The progress of this node from its election to its first commit."""

    elected: float
    overrides: bool
    epoch: int = 0
    claimed: float | None = None
    starting: float | None = None
    resumed: float | None = None


class FailoverTrace:
    """Records each failover that ends with `node` as leader.

    A failover lasts from the last commit of one leader that reached a proxy, to the first commit of the next. Leaders
    in between that commit nothing belong to it, and its cause is what ended the first one. Times are monotonic seconds,
    so that a clock jump does not distort the stages; `unix_offset` returns what to add for Unix time. `fault_times`
    returns when faults were injected into a group; the time before the fault is then a stage of its own.
    `on_finished` is called with `last_summary` after each failover.
    """

    def __init__(
        self,
        stages: StageRecorder,
        chain_id: int,
        node: str,
        unix_offset: Callable[[], float] = lambda: 0.0,
        fault_times: Callable[[str], Iterable[float]] = lambda group: (),
        on_finished: Callable[[dict[str, Any]], None] = lambda summary: None,
    ) -> None:
        self._stages = stages
        self._chain_id = chain_id
        self._node = node
        self._unix_offset = unix_offset
        self._fault_times = fault_times
        self._on_finished = on_finished
        self._commits = deque[float](maxlen=COMMITS_TRACKED_MAX)  # of the last committer
        self._first_commit = 0.0
        self._last_committer = ("", 0)  # node and epoch
        self._detections: dict[int, Detection | None] = {}  # by Raft term, from the last committer's on
        self._peer_gap: Gap | None = None
        self._takeover: _Takeover | None = None
        self.last_summary: dict[str, Any] | None = None
        """The latest failover's epoch, cause, trace id, total duration and stage durations."""

    @property
    def gap(self) -> Gap | None:
        """The failover in progress, or None if there is none or no earlier leader is known."""
        if not self._commits:
            return self._peer_gap
        detection = next(filter(None, self._detections.values()), None)
        return None if detection is None else Gap(self._last_delivered(detection), self._last_committer[0], detection)

    def _last_delivered(self, detection: Detection) -> float:
        """Return the time of the last commit that subscribers saw. A leader that is cut off goes on committing."""
        if not detection.cut_off_s:
            return self._commits[-1]
        estimate = detection.at - detection.cut_off_s
        faults = self._fault_times(self._last_committer[0])
        cut_at = min((at for at in faults if abs(at - estimate) <= CUT_ERROR_S_MAX), default=estimate)
        return max((at for at in self._commits if at <= cut_at), default=max(cut_at, self._first_commit))

    def on_peer_gap(self, gap: Gap) -> None:
        """Record a peer's view of the failover in progress, which is used if this process started during it."""
        self._peer_gap = gap

    def on_leader_status(self, term: int, detection: Detection | None) -> None:
        """Record that the leader of `term` has ended or, with None, that it leads."""
        if term not in self._detections and len(self._detections) >= TERMS_TRACKED_MAX:
            self._detections.popitem()
        self._detections[term] = detection

    def on_committed(self, node: str, epoch: int, number: int, index: int, now: float) -> None:
        """Record a commit by `node`. The first local commit after a claim ends the failover."""
        takeover = self._takeover
        if takeover is not None:
            if takeover.claimed is None:
                return  # the old leader's last entries, which were committed only by this node's election
            self._takeover = None
            self._record(takeover, takeover.claimed, number, index, now)
        if (node, epoch) != self._last_committer:
            self._last_committer = (node, epoch)
            self._detections = dict(list(self._detections.items())[-1:])
            self._commits.clear()
            self._first_commit = now
        self._commits.append(now)

    def on_leadership_changed(self, leading: bool, now: float, *, overrides: bool = False) -> None:
        """Record that this node gained or lost leadership. `overrides` means that it leads without a quorum."""
        self._takeover = _Takeover(now, overrides) if leading else None

    def on_local_claim(self, epoch: int, now: float) -> None:
        """Record that this node's claim was committed."""
        if self._takeover is not None:
            self._takeover.epoch = epoch
            self._takeover.claimed = now

    def trace_id(self, epoch: int) -> str:
        """Return the hex trace id of the failover that ends in `epoch`, for logging."""
        return f"{failover_root(self._chain_id, epoch).trace_id:032x}"

    def on_sequencer_starting(self, now: float) -> None:
        """Record that the local sequencer is being started. Retries keep the first time."""
        if self._takeover is not None and self._takeover.starting is None:
            self._takeover.starting = now

    def on_sequencer_started(self, now: float) -> None:
        """Record that the local sequencer is running and in sync with the replicated state."""
        if self._takeover is not None and self._takeover.resumed is None:
            self._takeover.resumed = now

    def _record(self, takeover: _Takeover, claimed: float, number: int, index: int, now: float) -> None:
        gap = self.gap
        detection = Detection(names.CAUSE_START, "", "", takeover.elected) if gap is None else gap.detection
        previous = "" if gap is None else gap.leader
        ends = {
            names.CLAIM: claimed,
            names.CATCH_UP: takeover.starting or claimed,
            names.RESUME: takeover.resumed or claimed,
            names.FIRST_FLASHBLOCK: now,
        }
        if gap is not None:
            election = names.ELECT if detection.cause == names.CAUSE_LEADER_LOST else names.LEADERSHIP_TRANSFER
            ends = {names.DETECT: min(detection.at, takeover.elected), election: takeover.elected, **ends}
            earliest = gap.started - FAULT_LEAD_S_MAX
            if faults := [at for at in self._fault_times(gap.leader) if earliest <= at <= takeover.elected]:
                broke = min((at for at in faults if at >= gap.started), default=gap.started)
                ends = {names.STILL_LEADING: min(broke, ends[names.DETECT]), **ends}
        start = takeover.elected if gap is None else min(gap.started, takeover.elected)
        offset = self._unix_offset()
        times = [offset + at for at in accumulate(ends.values(), max, initial=start)]
        stages = dict(zip(ends, pairwise(times), strict=True))

        root = failover_root(self._chain_id, takeover.epoch + OVERRIDE_EPOCH_OFFSET * takeover.overrides)
        texts = {
            names.CAUSE: detection.cause,
            names.FAILED_COMPONENT: detection.component,
            names.REASON: detection.reason,
            names.PREVIOUS_LEADER: previous,
            names.NEW_LEADER: self._node,
            names.OUTCOME: "override" if takeover.overrides else "ok",
        }
        attributes: dict[str, Attribute] = {
            names.EPOCH: takeover.epoch,
            names.BLOCK_NUMBER: number,
            names.FLASHBLOCK_INDEX: index,
            **{key: text for key, text in texts.items() if text},
        }
        failure = f"{detection.component}: {detection.reason}" if detection.component else None
        for name, (started, ended) in stages.items():
            self._stages.observe(name, ended - started, root)
            instance = previous if name in OLD_LEADER_STAGES else self._node
            error = failure if name == names.DETECT else None
            self._stages.tracer.record_stage(root, name, started, ended, attributes, instance=instance, error=error)
        cause = ": ".join(filter(None, (detection.cause, failure or detection.reason)))
        label = {names.CAUSE: detection.cause, names.STAGE: names.LABEL}
        self._stages.tracer.record_span(root, cause[:LABEL_CHARACTERS_MAX], times[0], times[0], label)
        self._stages.observe(names.FAILOVER, now - start, root)
        self._stages.tracer.record_root(root, names.FAILOVER, times[0], times[-1], attributes)
        self._stages.tracer.flush_in_background()  # if this process died now, no other would record the failover
        self.last_summary = {
            "epoch": takeover.epoch,
            "cause": detection.cause,
            "failed_component": detection.component,
            "reason": detection.reason,
            "from": previous,
            "to": self._node,
            "block": number,
            "index": index,
            "took_ms": round(1000 * (now - start), 1),
            "steps_ms": {
                name.removeprefix("failover "): round(1000 * (ended - started), 1)
                for name, (started, ended) in stages.items()
            },
            "trace_id": f"{root.trace_id:032x}",
        }
        self._on_finished(self.last_summary)
