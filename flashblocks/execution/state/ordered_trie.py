"""The append-only trie rlp(index) → value, used for a block's transactions root and receipts root.

Its shape depends only on the number of values, so no keys are encoded and no nodes are kept; the general `trie.update`
is several times slower. The keys are 80 for index 0, then 01 to 7f, 8180 to 81ff, 820100 to 82ffff, and so on.
"""

from collections.abc import Sequence
from functools import lru_cache

from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode_bytes, wrap_list
from flashblocks.execution.state.trie import INLINE_NODE_LIMIT_BYTES, NO_CHILD, Extension, Leaf, reference_to, root_hash

SINGLE_BYTE_INDEX_END = 128  # indexes from 1 up to this encode as one byte, their own value
LEAF_PREFIX_CACHE_ENTRIES = 1_024


class OrderedTrie:
    """An immutable trie over `count` values. `extended` returns a new trie and hashes only the new nodes."""

    __slots__ = ("_branches", "_first", "_last", "_leaves", "count", "root")

    def __init__(self) -> None:
        self.count = 0
        self.root = EMPTY_ROOT
        self._leaves: list[bytes] = []  # each value's reference as a leaf with an empty path
        self._first = self._last = b""  # only these two values can be leaves with a non-empty path
        self._branches: dict[tuple[int, int], bytes] = {}  # branch references, by the index range that they cover

    def extended(self, values: Sequence[bytes]) -> OrderedTrie:
        """Return a new trie with `values` appended."""
        if not values:
            return self
        grown = OrderedTrie()
        grown.count, grown._branches = self.count + len(values), self._branches.copy()
        grown._first = self._first if self.count else values[0]
        grown._last = values[-1]
        grown._leaves = self._leaves + [
            b"\xa0" + keccak256(_leaf_prefix(len(value)) + value)
            if len(value) >= INLINE_NODE_LIMIT_BYTES
            else Leaf("", value, 0).ref
            for value in values
        ]
        grown.root = root_hash(grown._root_reference())
        return grown

    def _root_reference(self) -> bytes:
        if self.count == 1:
            return Leaf("80", self._first, 0).ref
        short = [self._subtree_reference(max(1, first), first + 16, 1) for first in range(0, SINGLE_BYTE_INDEX_END, 16)]
        if self.count <= SINGLE_BYTE_INDEX_END:
            return _branch([*short, Leaf("0", self._first, 0).ref])
        longer = [
            self._subtree_reference(max(SINGLE_BYTE_INDEX_END, 256 ** (size - 1)), 256**size, 2 * size)
            for size in (1, 2, 3, 4)
        ]
        return _branch([*short, _branch([self._leaves[0], *longer])])

    def _subtree_reference(self, first: int, end: int, digits: int) -> bytes:
        """Return the subtree reference for indexes `first` to `end` (exclusive), with `digits` key nibbles left."""
        if first >= self.count:
            return NO_CHILD
        end = min(end, self.count)
        path = ""
        while digits and first >> 4 * (digits - 1) == (end - 1) >> 4 * (digits - 1):
            digits -= 1
            path += f"{first >> 4 * digits & 15:x}"
        if not digits:
            return Leaf(path, self._last, 0).ref
        branch = self._branches.get((first, end))
        if branch is None:
            step = 16 ** (digits - 1)
            if step == 1:
                children = self._leaves[first:end]
            else:
                children = [
                    self._subtree_reference(max(first, at), at + step, digits - 1)
                    for at in range(first & -step, end, step)
                ]
            branch = self._branches[first, end] = _branch([NO_CHILD] * (first // step & 15) + children)
        return Extension(path, branch).ref if path else branch


def ordered_root(values: Sequence[bytes]) -> bytes:
    """Return the root hash of the trie that maps rlp(index) to each value."""
    return OrderedTrie().extended(values).root


def _branch(children: list[bytes]) -> bytes:
    return reference_to(b"".join(children) + NO_CHILD * (17 - len(children)))


@lru_cache(LEAF_PREFIX_CACHE_ENTRIES)
def _leaf_prefix(size: int) -> bytes:
    """Return the RLP bytes that precede a value of this size in a leaf with an empty path."""
    return wrap_list(b"\x20" + encode_bytes(bytes(size)))[:-size]
