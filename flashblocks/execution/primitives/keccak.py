"""Keccak-256 helpers for execution: the hash of the empty string, and cached trie keys."""

from functools import lru_cache

from flashblocks.wire.keccak import keccak256

__all__ = ["EMPTY_HASH", "hashed_address", "hashed_slot", "keccak256"]

HASHED_KEY_CACHE_ENTRIES = 1 << 14  # about 4 MB in each cache

EMPTY_HASH = keccak256(b"")


@lru_cache(maxsize=HASHED_KEY_CACHE_ENTRIES)
def hashed_address(address: bytes) -> str:
    """Return an account's key in the state trie, as 64 hex digits."""
    return keccak256(address).hex()


@lru_cache(maxsize=HASHED_KEY_CACHE_ENTRIES)
def hashed_slot(slot: int) -> str:
    """Return a slot's key in its account's storage trie, as 64 hex digits."""
    return keccak256(slot.to_bytes(32, "big")).hex()
