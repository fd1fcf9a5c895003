"""Who may connect: concurrent connections per instance, per IP and per API key.

The rules and messages are those of the websocket-proxy operators know, without its leak: a refused connection holds
no slot of any limit. The cluster's own have places of their own, which no stranger can take.
"""

from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

INSTANCE_LIMIT, PER_IP_LIMIT, APP_LIMIT = "Global limit", "IP limit exceeded", "App limit exceeded"


INTERNAL_CLIENT = "the cluster's own"
"""In the place of their IP."""
INTERNAL_CONNECTIONS_MAX = 64


class ApiKey(NamedTuple):
    """One key of one application; without a `limit` it has as many connections as the other limits allow."""

    app: str
    key: str
    limit: int | None = None


class ConnectionSlot(NamedTuple):
    """The right to one connection; give it back to `Limits.release` exactly once."""

    ip: str
    app: str | None


class Rejection(NamedTuple):
    """The HTTP status and the message of a connection that is not accepted."""

    status: int
    message: str


def parse_api_keys(entries: Iterable[str]) -> list[ApiKey]:
    """Read `app:key` and `app:key:limit`; raises ValueError for anything else, and for a key given twice."""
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
    """Counts of the connections that live now. 0 per IP is no limit; 0 for a key lets nobody in, as in the original."""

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
        """How many connections live now."""
        return self._active

    @property
    def has_keys(self) -> bool:
        """True when API keys are configured."""
        return bool(self._keys)

    def active_by_app(self) -> dict[str, int]:
        """Living connections per application."""
        return {key.app: self._by_app[key.app] for key in self._keys.values()}

    def total_by_app(self) -> dict[str, int]:
        """Connections per application since the start."""
        return {key.app: self._total_by_app[key.app] for key in self._keys.values()}

    def acquire_internal(self) -> ConnectionSlot | Rejection:
        """Take one of the places that are kept for the cluster's own."""
        if self._by_ip[INTERNAL_CLIENT] >= INTERNAL_CONNECTIONS_MAX:
            return Rejection(429, INSTANCE_LIMIT)
        self._active += 1
        self._by_ip[INTERNAL_CLIENT] += 1
        return ConnectionSlot(INTERNAL_CLIENT, None)

    def acquire(self, ip: str, key: str | None) -> ConnectionSlot | Rejection:
        """Take a slot of every limit, or none."""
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
        """Give a connection's slots back."""
        self._active -= 1
        self._by_ip[slot.ip] -= 1
        if not self._by_ip[slot.ip]:
            del self._by_ip[slot.ip]
        if slot.app is not None:
            self._by_app[slot.app] -= 1
        self.check()

    def check(self) -> None:
        """Assert what must always hold."""
        assert self._active == sum(self._by_ip.values()) >= sum(self._by_app.values())
        assert all(count > 0 for count in self._by_ip.values())
        assert all(count >= 0 for count in self._by_app.values())
