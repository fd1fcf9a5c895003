"""The version that every component reports in its status."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from flashblocks._version import package_version
from flashblocks.wire.protocol import PROTOCOL, VersionRange


class Version(msgspec.Struct, frozen=True):
    """A release, and the protocol versions that it speaks."""

    release: str
    protocol: VersionRange

    def __str__(self) -> str:
        return f"{self.release} (protocol {self.protocol})"


VERSION = Version(package_version(), PROTOCOL)
"""Read when the code is loaded, because the installed files may be replaced while it runs."""


def with_version(status: dict[str, Any]) -> dict[str, Any]:
    """Return *status* with this process's version."""
    return {**status, "version": msgspec.to_builtins(VERSION)}


def versioned(read_status: Callable[[], Awaitable[dict[str, Any]]]) -> Callable[[], Awaitable[dict[str, Any]]]:
    """Wrap a component's `flashblocks_status` method so that its result includes the version."""

    async def status() -> dict[str, Any]:
        return with_version(await read_status())

    return status
