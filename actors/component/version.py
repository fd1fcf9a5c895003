"""The version that every component reports in its status."""

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from flashblocks._version import package_version, read_build
from flashblocks.wire.protocol import PROTOCOL, VersionRange


class Version(msgspec.Struct, frozen=True, omit_defaults=True):
    """A release, the protocol versions that it speaks, and the hash of its files."""

    release: str
    protocol: VersionRange
    build: str = ""  # unknown in a checkout

    def __str__(self) -> str:
        return f"{self.release} (protocol {self.protocol})" + (f", build {self.build}" if self.build else "")

    def matches(self, other: Version) -> bool:
        """Return whether *other* is this version, and of this build if that is known."""
        return (self.release, self.protocol) == (other.release, other.protocol) and self.build in ("", other.build)


VERSION = Version(package_version(), PROTOCOL, read_build()[1])
"""Read when the code is loaded, because the installed files may be replaced while it runs."""


def with_version(status: dict[str, Any]) -> dict[str, Any]:
    """Return *status* with this process's version."""
    return {**status, "version": msgspec.to_builtins(VERSION)}


def versioned(read_status: Callable[[], Awaitable[dict[str, Any]]]) -> Callable[[], Awaitable[dict[str, Any]]]:
    """Wrap a component's `flashblocks_status` method so that its result includes the version."""

    async def status() -> dict[str, Any]:
        return with_version(await read_status())

    return status
