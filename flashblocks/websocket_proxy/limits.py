"""Limits on concurrent subscriber connections: per instance, per IP address and per API key.

The rules and messages are those of the upstream websocket-proxy, without its leak: a rejected connection holds no slot.
The cluster's own components have reserved slots that untrusted clients cannot take.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

INSTANCE_LIMIT = "Global limit"
PER_IP_LIMIT = "IP limit exceeded"
APP_LIMIT = "App limit exceeded"


INTERNAL_CLIENT = "cluster-internal"
"""Used in place of the IP address for connections from the cluster's own components."""
INTERNAL_CONNECTIONS_MAX = 64


class ApiKey(NamedTuple):
    """One API key of an application. Without a `limit`, only the instance and per-IP limits apply."""

    app: str
    key: str
    limit: int | None = None


class ConnectionSlot(NamedTuple):
    """The slot of one accepted connection. Pass it to `ConnectionLimits.release` exactly once."""

    ip: str
    app: str | None


class Rejection(NamedTuple):
    """The HTTP status and message with which a connection is rejected."""

    status: int
    message: str


def parse_api_keys(entries: Iterable[str]) -> list[ApiKey]:
    """Parse `app:key` and `app:key:limit` entries. Raise ValueError for a malformed entry or a duplicate key."""
    keys: dict[str, ApiKey] = {}
    for number, entry in enumerate(entries, 1):
        parts = [part.strip() for part in entry.split(":")]
        if len(parts) not in (2, 3) or not all(parts):
            raise ValueError(f"API key number {number}: expected app:key or app:key:limit")
        limit = None
        if len(parts) == 3:
            if not (parts[2].isascii() and parts[2].isdigit()):
                raise ValueError(f"API key of {parts[0]!r}: the limit is not a number")
            limit = int(parts[2])
        if parts[1] in keys:
            raise ValueError(f"API key of {parts[0]!r} is already the key of {keys[parts[1]].app!r}")
        keys[parts[1]] = ApiKey(parts[0], parts[1], limit)
    return list(keys.values())


class ConnectionLimits:
    """Counts open connections against the limits.

    As in the upstream websocket-proxy, 0 per IP means no limit, and 0 for a key rejects every connection.
    """

    def __init__(self, *, instance: int, per_ip: int, api_keys: Iterable[ApiKey] = ()) -> None:
        self._instance = instance
        self._per_ip = per_ip
        self._keys = {key.key: key for key in api_keys}
        self._by_ip: Counter[str] = Counter()
        self._by_app: Counter[str] = Counter()
        self._active = 0
        self._total_by_app: Counter[str] = Counter()

    @property
    def active(self) -> int:
        """The number of open connections."""
        return self._active

    @property
    def has_keys(self) -> bool:
        """Whether API keys are configured."""
        return bool(self._keys)

    def total_by_app(self) -> dict[str, int]:
        """Return the number of connections per application since startup."""
        return {key.app: self._total_by_app[key.app] for key in self._keys.values()}

    def acquire_internal(self) -> ConnectionSlot | Rejection:
        """Acquire one of the slots reserved for the cluster's own components, or return a rejection."""
        if self._by_ip[INTERNAL_CLIENT] >= INTERNAL_CONNECTIONS_MAX:
            return Rejection(429, INSTANCE_LIMIT)
        self._active += 1
        self._by_ip[INTERNAL_CLIENT] += 1
        return ConnectionSlot(INTERNAL_CLIENT, None)

    def acquire(self, ip: str, key: str | None) -> ConnectionSlot | Rejection:
        """Acquire a slot under all limits at once, or return a rejection and hold nothing."""
        if key is not None and key not in self._keys:
            return Rejection(401, "Invalid API key")
        app = self._keys[key] if key is not None else None
        if self._active - self._by_ip[INTERNAL_CLIENT] >= self._instance:
            return Rejection(429, INSTANCE_LIMIT)
        if self._per_ip and self._by_ip[ip] >= self._per_ip:
            return Rejection(429, PER_IP_LIMIT)
        if app is not None and app.limit is not None and self._by_app[app.app] >= app.limit:
            return Rejection(429, APP_LIMIT)
        self._active += 1
        self._by_ip[ip] += 1
        if app is not None:
            self._by_app[app.app] += 1
            self._total_by_app[app.app] += 1
        return ConnectionSlot(ip, app.app if app is not None else None)

    def release(self, slot: ConnectionSlot) -> None:
        """Release a connection's slot."""
        self._active -= 1
        self._by_ip[slot.ip] -= 1
        if not self._by_ip[slot.ip]:
            del self._by_ip[slot.ip]
        if slot.app is not None:
            self._by_app[slot.app] -= 1
        self.check()

    def check(self) -> None:
        """Assert the invariants of the counters."""
        assert self._active == sum(self._by_ip.values()) >= sum(self._by_app.values())
        assert all(count > 0 for count in self._by_ip.values())
        assert all(count >= 0 for count in self._by_app.values())
