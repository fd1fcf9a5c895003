"""Whether the edge reaches other groups, but not this one.

A probe counts the proxies or ingresses that answer a ping on one port of a group. A low count alone proves nothing,
because the edge may be down. The group is cut off only if a peer counts more, both before and after a probe here.
"""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Final

import msgspec

from flashblocks.conductor.faults import BUILDER, CONDUCTOR, FALLBACK_EL, Fault

PROBE_S: Final = 0.4
"""How long a probe waits for pongs, and the interval between a leader's probes."""
CONNECT_S_MAX: Final = 2.5
"""How much later than to a peer the edge may connect to this group. TCP's retries can be seconds apart."""


class EdgePort(Enum):
    """A port of a group to which the edge connects. The value is the component that serves it."""

    STREAM = CONDUCTOR
    BUILDER = BUILDER
    FALLBACK_EL = FALLBACK_EL


class Probe(msgspec.Struct, frozen=True):
    """How many proxies or ingresses have answered a ping on a port."""

    port: EdgePort
    count: int


class EdgeCut(msgspec.Struct, frozen=True):
    """More of the edge reaches `better_peers` than this port of the group. `is_total` means that none reaches it."""

    port: EdgePort
    is_total: bool
    better_peers: tuple[str, ...]

    @property
    def fault(self) -> Fault:
        """The fault of this group. The peers that are not better may have it too."""
        return Fault.EDGE_CUT if self.is_total else Fault.EDGE_PARTLY_CUT


@dataclass(slots=True)
class _Comparison:
    due_at: float
    """A probe of the peer proves a cut only if it is requested at this time or later."""
    better_at: float | None = None
    """When the last probe was requested, if the peer counted more in it."""


class EdgeReach:
    """Compare how many proxies, or how many ingresses, reach this group and its peers."""

    def __init__(self) -> None:
        self.probe: Probe | None = None
        """This group's last probe; None if it had no result."""
        self._count = 0  # of the last probe that had a result
        self._changed_at = float("-inf")
        self._lost_at = 0.0  # when the count fell to 0; until it has, the edge has never reached this group
        self._comparisons: dict[str, _Comparison] = {}
        self._peers: tuple[str, ...] = ()

    def set_peers(self, nodes: Iterable[str]) -> None:
        """Replace the names of the other conductors."""
        self._peers = tuple(nodes)
        for node in self._comparisons.keys() - self._peers:
            self.forget(node)

    @property
    def peers_to_probe(self) -> list[str]:
        """The peers that may count more. Each is asked for a probe whenever one of this group has ended."""
        return [] if self.probe is None else list(self._comparisons)

    @property
    def cut(self) -> EdgeCut | None:
        """The cut that the probes prove, if any."""
        proven = {
            node: each.better_at >= each.due_at
            for node, each in self._comparisons.items()
            if each.better_at is not None
        }
        if self.probe is None or not any(proven.values()):
            return None
        return EdgeCut(self.probe.port, self.probe.count == 0, tuple(sorted(proven)))

    def cut_off_s(self, now: float) -> float:
        """Estimate for how long none of the edge has reached this group. It is 0 if none reaches the peers either."""
        return now - self._lost_at if self.peers_to_probe and not self._count else 0.0

    def on_probe(self, now: float, probe: Probe | None, took_s: float, stall_s: float) -> None:
        """Record a probe of this group. If its count has fallen, every peer may count more."""
        self.probe = probe
        if probe is None:
            self._changed_at = now
            for each in self._comparisons.values():
                each.better_at = None
        elif probe.count != self._count:
            # Probes end at multiples of PROBE_S, so the wait is twice that: longer than a reconnect takes.
            due_at = now - min(took_s, PROBE_S) + 1.5 * PROBE_S + stall_s
            self._comparisons = {node: _Comparison(due_at) for node in self._peers if probe.count < self._count}
            self._count = probe.count
            if not probe.count:
                self._lost_at = now - took_s - PROBE_S / 2  # between this probe's ping and the one before
            self._changed_at = now

    def on_peer_report(self, now: float, node: str, count: int) -> None:
        """Record the count in a peer's regular report. It may be seconds old, so it only starts a comparison."""
        if self.probe is not None and count > self._count and node in self._peers:
            self._comparisons.setdefault(node, _Comparison(now + CONNECT_S_MAX))

    def on_peer_probe(self, now: float, node: str, count: int | None, requested_at: float) -> None:
        """Record a probe that a peer made on request; `count` is None if it had no result."""
        comparison = self._comparisons.get(node)
        if comparison is None or requested_at < self._changed_at:
            return
        if count is None:
            comparison.better_at = None
        elif count <= self._count:
            self.forget(node)
        else:
            if comparison.better_at is None:  # the edge may have just returned, so this group gets another probe
                comparison.due_at = max(comparison.due_at, now + PROBE_S / 2)
            comparison.better_at = requested_at

    def forget(self, node: str) -> None:
        """Stop comparing with a peer."""
        self._comparisons.pop(node, None)
