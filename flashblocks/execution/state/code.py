"""Interned contract code: one shared object per distinct bytecode, with its cached analysis."""

from collections.abc import Callable
from weakref import WeakValueDictionary

from flashblocks.execution.primitives.keccak import EMPTY_HASH, keccak256

DELEGATION_PREFIX = b"\xef\x01\x00"  # EIP-7702: an account whose code is this and an address runs that address's code
DELEGATION_SIZE_BYTES = 23
JUMPDEST = 0x5B
PUSH0 = 0x5F
PUSH1 = 0x60
PUSH32 = 0x7F


class Code:
    """Immutable contract code, whose jump destinations are computed on first use.

    `Code.from_bytes` and `Code.deferred` return one object for equal code, so all accounts, blocks and forks share the
    analysis. It is freed with the last reference.
    """

    __slots__ = ("__weakref__", "_fetch", "_jump_destinations", "_raw", "hash")

    def __init__(self, code_hash: bytes, raw: bytes | None, fetch: Callable[[bytes], bytes] | None = None) -> None:
        self.hash = code_hash  # Keccak-256 of the code
        self._raw = raw
        self._fetch = fetch
        self._jump_destinations: bytes | None = None

    @staticmethod
    def from_bytes(raw: bytes) -> Code:
        """Return the interned object for this bytecode."""
        if not raw:
            return NO_CODE
        code_hash = keccak256(raw)
        code = _interned.get(code_hash)
        if code is None:
            code = _interned[code_hash] = Code(code_hash, raw)
        elif code._raw is None:
            code._raw = raw
        return code

    @staticmethod
    def interned(code_hash: bytes) -> Code | None:
        """Return the object for a code hash if its bytecode is in memory, else None."""
        code = NO_CODE if code_hash == EMPTY_HASH else _interned.get(code_hash)
        return None if code is None or code._raw is None else code

    @staticmethod
    def deferred(code_hash: bytes, fetch: Callable[[bytes], bytes]) -> Code:
        """Return the interned object for a code hash. `fetch` loads the bytes when they are first run or read."""
        if code_hash == EMPTY_HASH:
            return NO_CODE
        code = _interned.get(code_hash)
        if code is None:
            code = _interned[code_hash] = Code(code_hash, None, fetch)
        return code

    @property
    def raw(self) -> bytes:
        """The bytecode."""
        if self._raw is None:
            assert self._fetch is not None
            self._raw = self._fetch(self.hash)
        return self._raw

    @property
    def delegate(self) -> bytes | None:
        """The address to which this code delegates (EIP-7702), or None if it is not a delegation."""
        raw = self.raw
        return raw[3:] if len(raw) == DELEGATION_SIZE_BYTES and raw[:3] == DELEGATION_PREFIX else None

    @property
    def jump_destinations(self) -> bytes:
        """One byte per code position: 1 for a JUMPDEST outside PUSH data, else 0."""
        if self._jump_destinations is None:
            self._jump_destinations = _find_jump_destinations(self.raw)
        return self._jump_destinations


def _find_jump_destinations(raw: bytes) -> bytes:
    # Use a byte per position, because a set would take two megabytes for 24 KiB of JUMPDESTs.
    found = bytearray(raw.translate(_ONLY_JUMPDESTS)) + bytes(PUSH32 - PUSH0)  # padding for a truncated final PUSH
    at = 0
    size = len(raw)
    while at < size:
        op = raw[at]
        at += 1
        if op == PUSH1:  # fast path: half of all pushes are PUSH1
            found[at] = 0
            at += 1
        elif PUSH1 < op <= PUSH32:
            end = at + op - PUSH0
            found[at:end] = _ZEROS[op - PUSH0]
            at = end
    return bytes(found[:size])


_ONLY_JUMPDESTS = bytes(int(op == JUMPDEST) for op in range(256))
_ZEROS = [bytes(size) for size in range(PUSH32 - PUSH0 + 1)]


_interned: WeakValueDictionary[bytes, Code] = WeakValueDictionary()

NO_CODE = Code(EMPTY_HASH, b"")
