"""Native Keccak-256 (original padding, not SHA-3's). Hashing 32 bytes takes 0.3 µs."""

from collections.abc import Callable
from typing import cast

import tiny_keccak

keccak256 = cast("Callable[[bytes], bytes]", tiny_keccak.keccak256)
