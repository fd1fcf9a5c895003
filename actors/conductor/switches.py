"""The conductor's operator switches."""

from typing import Any

import msgspec

from flashblocks.actors.component.switches import Switches


class MinerCall(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The parameters of a `miner_*` call, with the Unix time at which conductor `node` accepted it."""

    params: list[Any]
    at: float
    node: str

    def supersedes(self, other: MinerCall | None) -> bool:
        """Return whether this call is later than `other`. All conductors agree on the order."""
        return other is None or (self.at, self.node) > (other.at, other.node)


class ConductorSwitches(Switches, frozen=True):
    """The switches that survive a restart.

    The leader override is not among them. Its standalone state is lost with the process, so leading alone again could
    publish other flashblocks in place of those already seen, or contradict a quorum that has returned.
    """

    paused: bool = False
    stopped: bool = False
    miner: dict[str, MinerCall] = msgspec.field(default_factory=dict)
    """The latest call of each `miner_*` method at any conductor of the cluster."""
