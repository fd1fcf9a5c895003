"""Secrets that can be rotated while they are in use."""

from collections.abc import Callable
from typing import NamedTuple


class Keys(NamedTuple):
    """The keys of a secret at one moment. Outside a rotation, `accepted` holds only `current`."""

    current: bytes
    """The key with which this process identifies itself."""
    accepted: tuple[bytes, ...]
    """The keys with which peers may identify themselves, `current` first."""

    def __repr__(self) -> str:
        """Return a representation without the keys, which must not appear in logs."""
        return f"Keys({len(self.accepted)} accepted)"


Secret = bytes | Callable[[], Keys]
"""A fixed key, or a function that returns the keys as they are now. Keep the function, never its result."""


def keys_of(secret: Secret) -> Keys:
    """Return the keys that `secret` has now."""
    return Keys(secret, (secret,)) if isinstance(secret, bytes) else secret()
