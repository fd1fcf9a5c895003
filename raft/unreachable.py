"""The peers that a conductor cannot reach on one of their ports, and why."""

from collections.abc import Callable
from typing import Final

LASTING_S: Final = 5.0
"""How long the attempts fail before that is a problem. A peer that restarts is usually back sooner."""


class UnreachablePeers:
    """Turns lasting failures into problems, and passes the first problem of each outage to `warn`.

    Attributes:
        problems: A sentence with the latest reason, by peer.
    """

    def __init__(self, port: str, warn: Callable[[str], object]) -> None:
        self.problems: dict[str, str] = {}
        self._port = port
        self._warn = warn
        self._failing_since: dict[str, float] = {}

    def on_failure(self, peer: str, address: str, reason: str, now: float) -> None:
        """Record that an attempt to reach `peer` at `address` has failed."""
        if now - self._failing_since.setdefault(peer, now) < LASTING_S:
            return
        problem = f"cannot reach the {self._port} port of {peer} at {address}: {reason}"
        if peer not in self.problems:
            self._warn(problem)
        self.problems[peer] = problem

    def forget(self, peer: str) -> None:
        """End the outage of a peer that has responded, or is no longer a peer."""
        self._failing_since.pop(peer, None)
        self.problems.pop(peer, None)
