"""The protocol version, which covers everything that our processes send each other: Raft messages and frames.

A release that changes either raises `PROTOCOL.highest` and keeps speaking the previous version, so that adjacent
releases can run in one cluster. It may use what is new only where the negotiated version allows it. A field
with a default may be appended to a frame or to a flashblock's body without that, because receivers ignore it.

A release that needs a stop has no version in common with the previous one. cluster-setup.sh reads `PROTOCOL` too.
"""

import re
from collections.abc import Iterable

import msgspec

from flashblocks.wire.hexadecimal import WireError


class VersionRange(msgspec.Struct, frozen=True, array_like=True):
    """The protocol versions that a process speaks, both ends inclusive."""

    lowest: int
    highest: int

    def __str__(self) -> str:
        return str(self.lowest) if self.lowest == self.highest else f"{self.lowest} to {self.highest}"


PROTOCOL = VersionRange(4, 4)
"""The versions that this release speaks."""
STOP_STEPS = (
    "stop the whole cluster, and start it from one release: run `flashblocks down` (on hosts: `flashblocks down "
    "--stop-ray`, then `ray up`), then `flashblocks up` with the same options. Only a chain with a --data-dir is kept; "
    "see docs/runbooks/upgrade-release.md"
)


class IncompatibleProtocol(WireError):
    """A peer speaks none of this process's protocol versions."""

    def __init__(self, peer: VersionRange, peer_name: str, own: VersionRange) -> None:
        super().__init__(
            f"{peer_name} speaks protocol version {peer}, but this process speaks version {own}; {STOP_STEPS}"
        )


def negotiate(peer: VersionRange, peer_name: str, own: VersionRange = PROTOCOL) -> int:
    """Return the highest version that both sides speak. Raise `IncompatibleProtocol` if there is none."""
    version = cluster_version((own, peer))
    if version < max(own.lowest, peer.lowest):
        raise IncompatibleProtocol(peer, peer_name, own)
    return version


def cluster_version(members: Iterable[VersionRange]) -> int:
    """Return the version that mutually compatible *members* use: that of the oldest."""
    return min(member.highest for member in members)


class Subprotocols:
    """The WebSocket subprotocols ``FAMILY.vN`` of one kind of link, one for each of *versions*."""

    def __init__(self, family: str, versions: VersionRange = PROTOCOL) -> None:
        self.versions = versions
        self.names = tuple(f"{family}.v{version}" for version in range(versions.highest, versions.lowest - 1, -1))
        """The newest comes first."""
        self._pattern = re.compile(rf"{re.escape(family)}\.v([0-9]{{1,9}})")

    def versions_in(self, header: str | None) -> VersionRange | None:
        """Return the versions of this family that a ``Sec-WebSocket-Protocol`` header lists, if any."""
        matches = (self._pattern.fullmatch(name.strip()) for name in (header or "").split(","))
        versions = [int(match[1]) for match in matches if match]
        return VersionRange(min(versions), max(versions)) if versions else None

    def incompatibility(self, header: str | None) -> str:
        """Return why a client's offer must be rejected, or "" if it has a common version or none of this family."""
        offered = self.versions_in(header)
        if offered is None or any(name.strip() in self.names for name in (header or "").split(",")):
            return ""
        return str(IncompatibleProtocol(offered, "the client", self.versions))
