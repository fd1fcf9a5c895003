"""Markers in the state of a forked chain, which holds only the accounts and slots that were needed so far.

A forked chain starts with a few accounts of the original chain. Any other state is imported before the transaction that
needs it, by a deposit from `FORK_ADDRESS` (see `state.fork_import`). Every node that executes the blocks therefore has
the same state and needs no network access.

The state is an ordinary trie in which an absent key means "not fetched yet". A nonexistent account is stored as an
empty account and an empty slot as a zero, and a contract whose slots may be unfetched has a marker leaf.
"""

from typing import Final

from flashblocks.execution.primitives.keccak import hashed_address
from flashblocks.execution.primitives.rlp import encode_uint
from flashblocks.execution.state import trie

FORK_ADDRESS: Final = bytes.fromhex("f04c") + bytes(18)
"""The sender of import deposits. It has no private key, and its account has storage only on forked chains."""
FORK_KEY: Final = hashed_address(FORK_ADDRESS)
FORK_KEY_BYTES: Final = bytes.fromhex(FORK_KEY)
PARTIAL_STORAGE_KEY: Final = "f" * 64
"""Storage trie key that marks slots as possibly unfetched. Its value is the account's address."""
ZERO_LEAF: Final = encode_uint(0)
"""The value of a slot that was fetched or written and is zero."""


def unfetched_storage(address: bytes) -> trie.Node | None:
    """Return the storage trie of an account whose slots have not been fetched yet."""
    return trie.update(None, {PARTIAL_STORAGE_KEY: int.from_bytes(address, "big")})


def write_slots(
    storage: trie.Node | None, values: dict[str, int], *, forked: bool = True, load: trie.NodeLoader = trie.no_load
) -> trie.Node | None:
    """Return the storage after writing `values` by hashed slot. Zeros are kept if slots may be unfetched."""
    changes: dict[str, trie.Value | None] = dict(values)
    if forked and (PARTIAL_STORAGE_KEY in values or trie.get(storage, PARTIAL_STORAGE_KEY, load) is not None):
        changes = {key: value or ZERO_LEAF for key, value in values.items()}
    return trie.update(storage, changes, load)
