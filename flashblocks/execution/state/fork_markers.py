"""What marks the state of a forked chain, of which only the parts are here that somebody needed.

A forked chain begins with a few accounts of the chain it was forked from. What else its transactions touch is brought
in before them, by a deposit of `FORK_ADDRESS` (`state.fork`); so everybody who executes the blocks has the same parts,
and asks nobody. An ordinary trie holds them, where "not there" has to mean "not read yet": who does not exist is an
empty account there, an empty slot a zero, and a contract of which slots may be missing has a leaf that says so.
"""

from typing import Final

from flashblocks.execution.primitives.keccak import hashed_address
from flashblocks.execution.primitives.rlp import encode_uint
from flashblocks.execution.state import trie

FORK_ADDRESS: Final = bytes.fromhex("f04c") + bytes(18)
"""Nobody's: its account is there on forked chains alone, and brings in what was read."""
FORK_KEY: Final = hashed_address(FORK_ADDRESS)
FORK_KEY_BYTES: Final = bytes.fromhex(FORK_KEY)
PARTIAL_STORAGE_KEY: Final = "f" * 64
"""In a storage trie: slots may be missing. The value is the account's address."""
ZERO_LEAF: Final = encode_uint(0)
"""A slot that was read, or written, and holds nothing."""


def unfetched_storage(address: bytes) -> trie.Node | None:
    """The storage of an account of which no slot was read yet."""
    return trie.update(None, {PARTIAL_STORAGE_KEY: int.from_bytes(address, "big")})


def write_slots(
    storage: trie.Node | None, values: dict[str, int], *, forked: bool = True, load: trie.NodeLoader = trie.no_load
) -> trie.Node | None:
    """The storage after writing `values`, by hashed slot; a zero is kept where "not there" means "not read"."""
    changes: dict[str, trie.Value | None] = dict(values)
    if forked and (PARTIAL_STORAGE_KEY in values or trie.get(storage, PARTIAL_STORAGE_KEY, load) is not None):
        changes = {key: value or ZERO_LEAF for key, value in values.items()}
    return trie.update(storage, changes, load)
