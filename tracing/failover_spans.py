"""The trace of a failover, which the new leader's conductor records: its cause and its consecutive stages."""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from enum import Enum, auto
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import msgspec

from flashblocks.tracing import names
from flashblocks.tracing.context import TraceContext, failover_root
from flashblocks.tracing.events import Event, Kind, record_event
from flashblocks.tracing.span_record import Attribute
from flashblocks.tracing.stages import StageRecorder

TERMS_TRACKED_MAX = 16
COMMITS_TRACKED_MAX = 64
CUT_ERROR_S_MAX = 0.3
"""A leader knows only between which two probes the proxies lost it. A fault this near to its estimate is the cut."""
LABEL_CHARACTERS_MAX = 80
FAULT_LEAD_S_MAX = 1.0
"""How long a fault may precede the last commit: an entry may be under way, and a builder outlives a hung op-node."""
SPAN_S_MIN = 4e-6
"""Jaeger sorts rows by the microsecond of their start, so an empty stage must not start together with the next."""
OLD_LEADER_STAGES = (names.STILL_LEADING, names.DETECT, names.LEADERSHIP_TRANSFER)
NEW_LEADER_STAGES = (names.CLAIM, names.CATCH_UP, names.RESUME, names.FIRST_FLASHBLOCK)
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


class Period(NamedTuple):
    """The time that a stage took."""

    start: float
    end: float

    @property
    def seconds(self) -> float:
        """The period's length."""
        return self.end - self.start


def compute_stages(gap: Gap | None, faults: Iterable[float], ends: Mapping[str, float]) -> dict[str, Period]:
    """Divide a failover into consecutive stages. A stage that ended before its predecessor is empty.

    Args:
        gap: The pause that the failover ends, or None if no earlier leader is known.
        faults: When faults were injected into the earlier leader's group.
        ends: When the new leader finished its stages. It has ELECT, CLAIM and FIRST_FLASHBLOCK at least.
    """
    elected = ends[names.ELECT]
    ordered = {} if gap is None else _ends_before_claim(gap, faults, elected)
    ordered |= {name: ends.get(name, ends[names.CLAIM]) for name in NEW_LEADER_STAGES}
    start = elected if gap is None else min(gap.started, elected)
    times = accumulate(ordered.values(), max, initial=start)
    return {name: Period(*period) for name, period in zip(ordered, pairwise(times), strict=True)}


def _ends_before_claim(gap: Gap, faults: Iterable[float], elected: float) -> dict[str, float]:
    detected = min(gap.detection.at, elected)
    election = names.ELECT if gap.detection.cause == names.CAUSE_LEADER_LOST else names.LEADERSHIP_TRANSFER
    ends = {names.DETECT: detected, election: elected}
    causes = [at for at in faults if gap.started - FAULT_LEAD_S_MAX <= at <= elected]
    if not causes:
        return ends
    failed = min((at for at in causes if at >= gap.started), default=gap.started)
    return {names.STILL_LEADING: min(failed, detected), **ends}


def _to_spans(stages: Mapping[str, Period], unix_offset: float) -> dict[str, Period]:
    """Return the stages in Unix time, each at least SPAN_S_MIN long."""
    spans = {}
    start = unix_offset + min(period.start for period in stages.values())
    for name, period in stages.items():
        spans[name] = Period(start, max(unix_offset + period.end, start + SPAN_S_MIN))
        start = spans[name].end
    return spans


class _GapTracker:
    """Follows the commits of the last leader that committed, and why that leader and later ones ended."""

    def __init__(self, fault_times: Callable[[str], Iterable[float]]) -> None:
        self._fault_times = fault_times
        self._leader = ""
        self._epoch = 0
        self._first_commit = 0.0
        self._commits = deque[float](maxlen=COMMITS_TRACKED_MAX)
        self._detections: dict[int, Detection | None] = {}  # by Raft term, from that leader's on
        self.peer_gap: Gap | None = None

    @property
    def gap(self) -> Gap | None:
        if not self._commits:
            return self.peer_gap
        detection = next(filter(None, self._detections.values()), None)
        return None if detection is None else Gap(self._last_delivered(detection), self._leader, detection)

    def _last_delivered(self, detection: Detection) -> float:
        """Return the time of the last commit that subscribers saw. A leader that is cut off goes on committing."""
        if not detection.cut_off_s:
            return self._commits[-1]
        estimate = detection.at - detection.cut_off_s
        faults = self._fault_times(self._leader)
        cut_at = min((at for at in faults if abs(at - estimate) <= CUT_ERROR_S_MAX), default=estimate)
        return max((at for at in self._commits if at <= cut_at), default=max(cut_at, self._first_commit))

    def on_peer_gap(self, gap: Gap) -> None:
        """Keep a peer's view. A leader behind a slow link closes its connections before its reason can arrive."""
        self.peer_gap = gap
        reported = gap.detection
        is_current = gap.leader == self._leader and reported.at >= self._first_commit
        if is_current and reported.reason == names.REASON_SLOW_LINK:
            ended = next((term for term, detection in self._detections.items() if detection is not None), None)
            if ended is not None:
                self._detections[ended] = reported

    def on_leader_status(self, term: int, detection: Detection | None) -> None:
        if term not in self._detections and len(self._detections) >= TERMS_TRACKED_MAX:
            self._detections.popitem()
        self._detections[term] = detection

    def on_committed(self, node: str, epoch: int, now: float) -> None:
        if (node, epoch) != (self._leader, self._epoch):
            self._leader = node
            self._epoch = epoch
            self._detections = dict(list(self._detections.items())[-1:])
            self._commits.clear()
            self._first_commit = now
        self._commits.append(now)


class _Phase(Enum):
    """How far this node is in taking over."""

    IDLE = auto()  # it follows, or has committed as the leader
    ELECTED = auto()
    CLAIMED = auto()


class _Takeover(msgspec.Struct):
    """The progress of this node from its election to its first commit. `ends` has the stages that it has finished."""

    phase: _Phase = _Phase.IDLE
    ends: dict[str, float] = {}
    overrides: bool = False
    epoch: int = 0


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
        self._gaps = _GapTracker(fault_times)
        self._takeover = _Takeover()
        self.last_summary: dict[str, Any] | None = None
        """The latest failover's epoch, cause, trace id, total duration and stage durations."""

    @property
    def gap(self) -> Gap | None:
        """The failover in progress, or None if there is none or no earlier leader is known."""
        return self._gaps.gap

    def on_peer_gap(self, gap: Gap) -> None:
        """Record a peer's view of the failover in progress, in case this process has missed its beginning."""
        self._gaps.on_peer_gap(gap)

    def on_leader_status(self, term: int, detection: Detection | None) -> None:
        """Record that the leader of `term` has ended or, with None, that it leads."""
        self._gaps.on_leader_status(term, detection)

    def on_committed(self, node: str, epoch: int, number: int, index: int, now: float) -> None:
        """Record a commit by `node`. The first local commit after a claim ends the failover."""
        takeover = self._takeover
        if takeover.phase is _Phase.ELECTED:
            return  # the old leader's last entries, which were committed only by this node's election
        if takeover.phase is _Phase.CLAIMED:
            self._takeover = _Takeover()
            takeover.ends[names.FIRST_FLASHBLOCK] = now
            self._finish(takeover, number, index)
        self._gaps.on_committed(node, epoch, now)

    def on_leadership_changed(self, leading: bool, now: float, *, overrides: bool = False) -> None:
        """Record that this node gained or lost leadership. `overrides` means that it leads without a quorum."""
        self._takeover = _Takeover(_Phase.ELECTED, {names.ELECT: now}, overrides) if leading else _Takeover()

    def on_local_claim(self, epoch: int, now: float) -> None:
        """Record that this node's claim was committed."""
        if self._takeover.phase is not _Phase.IDLE:
            self._takeover.phase = _Phase.CLAIMED
            self._takeover.epoch = epoch
            self._takeover.ends[names.CLAIM] = now

    def trace_id(self, epoch: int) -> str:
        """Return the hex trace id of the failover that ends in `epoch`, for logging."""
        return f"{failover_root(self._chain_id, epoch).trace_id:032x}"

    def on_sequencer_starting(self, now: float) -> None:
        """Record that the local sequencer is being started. Retries keep the first time."""
        self._takeover.ends.setdefault(names.CATCH_UP, now)

    def on_sequencer_started(self, now: float) -> None:
        """Record that the local sequencer is running and in sync with the replicated state."""
        self._takeover.ends.setdefault(names.RESUME, now)

    def _finish(self, takeover: _Takeover, number: int, index: int) -> None:
        gap = self.gap
        detection = Detection(names.CAUSE_START, "", "", takeover.ends[names.ELECT]) if gap is None else gap.detection
        previous = "" if gap is None else gap.leader
        stages = compute_stages(gap, () if gap is None else self._fault_times(previous), takeover.ends)
        took_s = takeover.ends[names.FIRST_FLASHBLOCK] - min(period.start for period in stages.values())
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
        for name, period in stages.items():
            self._stages.observe(name, period.seconds, root)
        self._stages.observe(names.FAILOVER, took_s, root)
        self._record_spans(root, stages, detection, previous, attributes)
        self.last_summary = {
            "epoch": takeover.epoch,
            "cause": detection.cause,
            "failed_component": detection.component,
            "reason": detection.reason,
            "from": previous,
            "to": self._node,
            "block": number,
            "index": index,
            "took_ms": round(1000 * took_s, 1),
            "steps_ms": {
                name.removeprefix("failover "): round(1000 * period.seconds, 1) for name, period in stages.items()
            },
            "trace_id": f"{root.trace_id:032x}",
        }
        self._on_finished(self.last_summary)

    def _record_spans(
        self,
        root: TraceContext,
        stages: Mapping[str, Period],
        detection: Detection,
        previous: str,
        attributes: Mapping[str, Attribute],
    ) -> None:
        tracer = self._stages.tracer
        spans = _to_spans(stages, self._unix_offset())
        whole = Period(min(span.start for span in spans.values()), spans[names.FIRST_FLASHBLOCK].end)
        failure = f"{detection.component}: {detection.reason}" if detection.component else None
        for name, span in spans.items():
            instance = previous if name in OLD_LEADER_STAGES else self._node
            error = failure if name == names.DETECT else None
            tracer.record_stage(root, name, span.start, span.end, attributes, instance=instance, error=error)
        cause = ": ".join(filter(None, (detection.cause, failure or detection.reason)))
        label = {names.CAUSE: detection.cause, names.STAGE: names.LABEL}
        known_at = spans[names.DETECT].end - SPAN_S_MIN / 2 if names.DETECT in spans else whole.start
        tracer.record_span(root, cause[:LABEL_CHARACTERS_MAX], known_at, known_at, label)
        tracer.record_root(root, names.FAILOVER, whole.start, whole.end, attributes)
        kind = Kind.FAILOVER if previous else Kind.ELECTION
        detail = f"to {self._node}; {cause}" if previous else "no earlier leader is known"
        record_event(tracer, Event(kind, previous or self._node, whole.start, whole.end, detail), root)
        tracer.flush_in_background()  # if this process died now, no other would record the failover
