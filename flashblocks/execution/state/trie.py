"""A persistent Merkle-Patricia trie (yellow paper, appendix D): an update returns a new root, old roots stay valid.

Nodes are immutable, so a flashblock, a fork or a reorg is just a pointer to another root, and an unreferenced state is
freed. Paths are strings of hex digits, so that slicing and prefix tests run in C. A batch of changes visits, encodes
and hashes each affected node once.

A child may also be a node that is not in memory: a `Stored` node, which its database reads on demand, or a reference
(`bytes`) that embeds a short node or that `load(hash) -> rlp` reads from a witness.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import compress
from operator import is_not
from typing import NamedTuple, Protocol, cast

import msgspec

from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import encode_bytes, encode_uint, split_list, string_payload, wrap_list

NO_CHILD = b"\x80"
HASH_REFERENCE_PREFIX = 0xA0
INLINE_NODE_LIMIT_BYTES = 32

_DIGITS = "0123456789abcdef"
_DIGIT_VALUE = {digit: value for value, digit in enumerate(_DIGITS)}


class Encodable(Protocol):
    """A leaf value that can encode itself as RLP."""

    def rlp(self) -> bytes:
        """Return the bytes stored in the leaf."""


Value = bytes | int | Encodable
NodeLoader = Callable[[bytes], bytes]
Change = tuple[str, Value | None]


def no_load(reference: bytes) -> bytes:
    """Raise MissingState. This is the loader of a state that is entirely in memory."""
    raise MissingState(f"trie node {reference.hex()} is not in memory")


# A node computes its `ref` unless it is given. Nodes form no cycles, so the garbage collector need not know them, which
# keeps its pauses short. It also skips tuples of such objects.


class Leaf(msgspec.Struct, eq=False, gc=False):
    """A leaf node. `key` is the full path from the root, so that the leaf can move without being reloaded."""

    key: str
    value: Value
    depth: int
    ref: bytes = b""

    def __post_init__(self) -> None:
        if not self.ref:
            value = self.value
            kind = type(value)
            payload: bytes = value if kind is bytes else encode_uint(value) if kind is int else value.rlp()  # type: ignore
            self.ref = reference_to(encode_bytes(_compact(self.key[self.depth :], "2", "3")) + encode_bytes(payload))


class Extension(msgspec.Struct, eq=False, gc=False):
    """An extension node: a shared path segment whose child is always a branch."""

    path: str
    child: Node
    ref: bytes = b""

    def __post_init__(self) -> None:
        if not self.ref:
            self.ref = reference_to(encode_bytes(_compact(self.path, "0", "1")) + _reference_of(self.child))


class Branch(msgspec.Struct, eq=False, gc=False):
    """A branch node with sixteen children. No key here is a prefix of another, so a branch never has a value."""

    children: tuple[Node | None, ...]
    ref: bytes = b""

    def __post_init__(self) -> None:
        if not self.ref:
            self.ref = reference_to(
                b"".join([NO_CHILD if c is None else c if type(c) is bytes else c.ref for c in self.children])  # type: ignore
                + NO_CHILD
            )


LoadedNode = Leaf | Extension | Branch
NodeSource = Callable[[str, bytes], LoadedNode]
"""Reads the node of one trie at a path, given its reference."""


class Stored(msgspec.Struct, eq=False, gc=False):
    """A node that is on disk. `source` must refer to no node, or only weakly: such a cycle would never be freed."""

    ref: bytes
    source: NodeSource


Node = Leaf | Extension | Branch | Stored | bytes


def _compact(path: str, even: str, odd: str) -> bytes:
    return bytes.fromhex(odd + path if len(path) & 1 else even + "0" + path)


def _common_digits(a: str, b: str) -> int:
    """Return the number of leading digits that two paths share."""
    if a == b:
        return len(a)
    shared = 0
    for x, y in zip(a, b, strict=False):
        if x != y:
            break
        shared += 1
    return shared


def reference_to(payload: bytes) -> bytes:
    """Return a node's reference in its parent: the node's RLP if it is shorter than a hash, else the encoded hash."""
    encoded = wrap_list(payload)
    return encoded if len(encoded) < INLINE_NODE_LIMIT_BYTES else b"\xa0" + keccak256(encoded)


def root_hash(root: Node | None) -> bytes:
    """Return the 32-byte root hash of a trie."""
    if root is None:
        return EMPTY_ROOT
    ref = root if isinstance(root, bytes) else root.ref
    return ref[1:] if len(ref) == 33 and ref[0] == HASH_REFERENCE_PREFIX else keccak256(ref)


def root_reference(hashed: bytes) -> Node | None:
    """Return a reference to a root node that is not loaded yet, given its hash."""
    return None if hashed == EMPTY_ROOT else b"\xa0" + hashed


def get(root: Node | None, key: str, load: NodeLoader = no_load) -> Value | None:
    """Return the value at `key`, or None. A value read through `load` is still RLP-encoded bytes."""
    node = root
    depth = 0
    while node is not None:
        kind = type(node)
        if kind is Branch:
            node = node.children[_DIGIT_VALUE[key[depth]]]  # type: ignore
            depth += 1
        elif kind is Stored:
            node = node.source(key[:depth], node.ref)  # type: ignore
        elif kind is Leaf:
            return node.value if node.key == key else None  # type: ignore
        elif kind is Extension:
            if not key.startswith(node.path, depth):  # type: ignore
                return None
            depth += len(node.path)  # type: ignore
            node = node.child  # type: ignore
        else:
            node = _resolve(node, key[:depth], load)
    return None


def reference_at(root: Node | None, path: str) -> bytes | None:
    """Return the reference of the node at `path`, without loading that node. Return None if there is none."""
    node = root
    depth = 0
    while node is not None and depth < len(path):
        node, depth = _descend(_resolve(node, path[:depth], no_load), path, depth)
    return None if node is None else _reference_of(node)


def proof(root: Node | None, key: str, load: NodeLoader = no_load) -> list[bytes]:
    """Return the encoded nodes on the path to `key`, which prove its value or its absence (EIP-1186).

    Nodes shorter than a hash are embedded in their parents and are not listed, except for the root.
    """
    found: list[bytes] = []
    below = root
    depth = 0
    while below is not None:
        node = _resolve(below, key[:depth], load)
        if depth == 0 or len(node.ref) > INLINE_NODE_LIMIT_BYTES:
            found.append(encode_node(node))
        below, depth = _descend(node, key, depth)
    return found


def _descend(node: LoadedNode, path: str, depth: int) -> tuple[Node | None, int]:
    """Return the child of the node at `depth` that `path` leads to, and its depth. `get` inlines this for speed."""
    if isinstance(node, Branch):
        return node.children[_DIGIT_VALUE[path[depth]]], depth + 1
    if isinstance(node, Extension) and path.startswith(node.path, depth):
        return node.child, depth + len(node.path)
    return None, depth


def encode_node(node: LoadedNode) -> bytes:
    """Return the RLP encoding of a node."""
    if isinstance(node, Leaf):
        value = node.value
        payload = value if isinstance(value, bytes) else encode_uint(value) if isinstance(value, int) else value.rlp()
        return wrap_list(encode_bytes(_compact(node.key[node.depth :], "2", "3")) + encode_bytes(payload))
    if isinstance(node, Extension):
        return wrap_list(encode_bytes(_compact(node.path, "0", "1")) + _reference_of(node.child))
    references = [NO_CHILD if c is None else c if type(c) is bytes else c.ref for c in node.children]  # type: ignore
    return wrap_list(b"".join(references) + NO_CHILD)


def _reference_of(node: Node) -> bytes:
    return node if isinstance(node, bytes) else node.ref


def update(root: Node | None, changes: Mapping[str, Value | None], load: NodeLoader = no_load) -> Node | None:
    """Return the root after applying `changes`. None deletes a key, as does the integer 0 (an empty storage slot)."""
    if not changes:
        return root
    return _updated(root, 0, [(key, None if value == 0 else value) for key, value in changes.items()], load)


def items(root: Node | None, load: NodeLoader = no_load) -> Iterator[tuple[str, Value]]:
    """Iterate over all (key, value) pairs in key order."""
    return _items(root, "", load)


def _items(root: Node | None, prefix: str, load: NodeLoader) -> Iterator[tuple[str, Value]]:
    stack = [] if root is None else [(root, prefix)]
    while stack:
        below, path = stack.pop()
        node = _resolve(below, path, load)
        if isinstance(node, Leaf):
            yield node.key, node.value
        elif isinstance(node, Extension):
            stack.append((node.child, path + node.path))
        else:
            children = zip(reversed(node.children), reversed(_DIGITS), strict=True)
            stack += [(child, path + digit) for child, digit in children if child is not None]


Differences = dict[str, tuple[Value | None, Value | None]]  # key → (old, new)


def difference(old: Node | None, new: Node | None, load: NodeLoader = no_load) -> Differences:
    """Return (old, new) for each key whose value differs. Subtrees that both tries share are skipped."""
    found: Differences = {}
    _compare(old, new, "", load, found)
    return found


def _compare(
    old: Node | None,
    new: Node | None,
    prefix: str,
    load: NodeLoader,
    found: dict[str, tuple[Value | None, Value | None]],
) -> None:
    if type(old) is Leaf and type(new) is Leaf and old.key == new.key:
        if old.ref != new.ref:
            found[new.key] = (old.value, new.value)
        return
    if old is new or _same_reference(old, new):
        return
    if type(old) is Stored or type(old) is bytes:
        old = _resolve(old, prefix, load)
    if type(new) is Stored or type(new) is bytes:
        new = _resolve(new, prefix, load)
    if isinstance(old, Branch) and isinstance(new, Branch):
        for index in compress(range(16), map(is_not, old.children, new.children, strict=False)):
            _compare(old.children[index], new.children[index], prefix + _DIGITS[index], load, found)
        return
    if isinstance(old, Extension) and isinstance(new, Extension) and old.path == new.path:
        _compare(old.child, new.child, prefix + old.path, load, found)
        return
    # The shapes differ, because a branch was added or removed here. Read both sides; one of them is small.
    left = dict(_items(old, prefix, load))
    for key, value in _items(new, prefix, load):
        was = left.pop(key, None)
        if was != value:
            found[key] = (was, value)
    for key, gone in left.items():
        found[key] = (gone, None)


def _same_reference(old: Node | None, new: Node | None) -> bool:
    if old is None or new is None:
        return False
    a = old if isinstance(old, bytes) else old.ref
    b = new if isinstance(new, bytes) else new.ref
    return a == b and len(a) == 33  # an inline node may mean something else at another depth


class _Gap(NamedTuple):
    """The rest of an extension's path, below the extension itself."""

    path: str
    child: Node


_NO_CHILDREN: list[Node | _Gap | None] = [None] * 16


def changed_nodes(old: Node | None, new: Node | None) -> Iterator[tuple[str, LoadedNode | None, LoadedNode | None]]:
    """Yield (path, old node, new node) wherever two tries differ, in path order, without embedded nodes."""
    stack: list[tuple[str, Node | _Gap | None, Node | _Gap | None]] = []
    if root_hash(old) != root_hash(new):
        stack.append(("", old, new))
    while stack:
        path, left, right = stack.pop()
        before, old_children = _expand(left, path)
        after, new_children = _expand(right, path)
        if before is not None or after is not None:
            yield path, before, after
        if old_children is not new_children:
            for digit, a, b in zip("fedcba9876543210", reversed(old_children), reversed(new_children), strict=True):
                if a is not b and getattr(a, "ref", 0) != getattr(b, "ref", 1):
                    stack.append((path + digit, a, b))


def _expand(node: Node | _Gap | None, path: str) -> tuple[LoadedNode | None, Sequence[Node | _Gap | None]]:
    """Return the hashed node at `path`, if there is one, and what lies one digit below."""
    if type(node) is Stored:
        node = node.source(path, node.ref)
    if isinstance(node, _Gap):
        found = None
    elif node is None or isinstance(node, bytes | Stored) or len(node.ref) < INLINE_NODE_LIMIT_BYTES:
        return None, _NO_CHILDREN
    elif isinstance(node, Leaf):
        return node, _NO_CHILDREN
    elif isinstance(node, Branch):
        return node, node.children
    else:
        found = node
    children = _NO_CHILDREN.copy()
    children[_DIGIT_VALUE[node.path[0]]] = _Gap(node.path[1:], node.child) if node.path[1:] else node.child
    return found, children


def _resolve(node: Node, prefix: str, load: NodeLoader) -> LoadedNode:
    """Load a node unless it is in memory. A short node is embedded in its reference."""
    if isinstance(node, Stored):
        return node.source(prefix, node.ref)
    if not isinstance(node, bytes):
        return node
    hashed = len(node) == 33 and node[0] == HASH_REFERENCE_PREFIX
    return decode_node(load(node[1:]) if hashed else node, node, prefix)


def decode_node(encoded: bytes, reference: bytes, prefix: str, source: NodeSource | None = None) -> LoadedNode:
    """Decode the trusted node at the path `prefix`. With a `source`, its hashed children are `Stored` nodes."""
    parts = split_list(encoded)
    if len(parts) == 17:
        children = [
            None if part == NO_CHILD else Stored(part, source) if source and len(part) == 33 else part
            for part in parts[:16]
        ]
        return Branch(tuple(children), reference)
    compact = string_payload(parts[0]).hex()
    path = compact[1:] if compact[0] in "13" else compact[2:]
    if compact[0] in "23":
        return Leaf(prefix + path, string_payload(parts[1]), len(prefix), reference)
    return Extension(path, Stored(parts[1], source) if source and len(parts[1]) == 33 else parts[1], reference)


def _build(entries: list[tuple[str, Value]], depth: int) -> Node:
    """Build a subtree from distinct keys that share their first `depth` digits."""
    if len(entries) == 1:
        return Leaf(entries[0][0], entries[0][1], depth)
    keys = [key for key, _ in entries]
    low = min(keys)
    fork = _common_digits(low, max(keys))
    groups: dict[str, list[tuple[str, Value]]] = {}
    for entry in entries:
        groups.setdefault(entry[0][fork], []).append(entry)
    children: list[Node | None] = [None] * 16
    for digit, group in groups.items():
        children[_DIGIT_VALUE[digit]] = _build(group, fork + 1)
    branch = Branch(tuple(children))
    return branch if fork == depth else Extension(low[depth:fork], branch)


def _build_without_deletions(changes: list[Change], depth: int) -> Node | None:
    live = [(key, value) for key, value in changes if value is not None]
    return _build(live, depth) if live else None


def _updated(node: Node | None, depth: int, changes: list[Change], load: NodeLoader) -> Node | None:
    if type(node) is Stored or type(node) is bytes:
        node = _resolve(node, changes[0][0][:depth], load)
    if type(node) is Branch:
        return _update_branch(node, depth, changes, load)
    if type(node) is Leaf:
        return _update_leaf(node, depth, changes)
    if type(node) is Extension:
        return _update_extension(node, depth, changes, load)
    return _build_without_deletions(changes, depth)


def _update_branch(node: Branch, depth: int, changes: list[Change], load: NodeLoader) -> Node | None:
    children = list(node.children)
    if len(changes) == 1:
        groups = {changes[0][0][depth]: changes}
    else:
        groups = {}
        for change in changes:
            digit = change[0][depth]
            if digit in groups:
                groups[digit].append(change)
            else:
                groups[digit] = [change]
    changed = emptied = False
    for digit, group in groups.items():
        index = _DIGIT_VALUE[digit]
        before = children[index]
        after = _updated(before, depth + 1, group, load)
        if after is not before:
            children[index] = after
            changed = True
            emptied = emptied or after is None
    if not changed:
        return node
    if emptied:
        left = [index for index in range(16) if children[index] is not None]
        if not left:
            return None
        if len(left) == 1:
            return _prepend(_DIGITS[left[0]], cast(Node, children[left[0]]), changes[0][0][:depth], depth, load)
    return Branch(tuple(children))


def _update_leaf(node: Leaf, depth: int, changes: list[Change]) -> Node | None:
    key = node.key
    if len(changes) == 1 and changes[0][0] == key:
        value = changes[0][1]
        if value is None:
            return None
        return node if value == node.value else Leaf(key, value, depth)
    live = [change for change in changes if change[1] is not None]
    if not any(change[0] == key for change in changes):
        if not live:
            return node
        live.append((key, node.value))
    return _build_without_deletions(live, depth)


def _update_extension(node: Extension, depth: int, changes: list[Change], load: NodeLoader) -> Node | None:
    path = node.path
    end = depth + len(path)
    inside = [change for change in changes if change[0].startswith(path, depth)]
    outside = [change for change in changes if change[1] is not None and not change[0].startswith(path, depth)]
    prefix = changes[0][0][:depth]
    child: Node | None = _updated(node.child, end, inside, load) if inside else node.child
    if not outside:
        if child is node.child:
            return node
        return None if child is None else _prepend(path, child, prefix, depth, load)
    if child is None:
        return _build_without_deletions(outside, depth)
    # Split the extension where the first of the outside keys diverges from it.
    fork = min(_common_digits(change[0][depth:end], path) for change in outside)
    rest = path[fork + 1 :]
    children: list[Node | None] = [None] * 16
    if not rest:
        below = child
    elif isinstance(child, bytes | Stored):
        below = Extension(rest, child)  # an extension's unloaded child is a branch, so no paths need merging
    else:
        below = _prepend(rest, child, prefix + path[: fork + 1], depth + fork + 1, load)
    children[_DIGIT_VALUE[path[fork]]] = below
    groups: dict[str, list[Change]] = {}
    for change in outside:
        groups.setdefault(change[0][depth + fork], []).append(change)
    for digit, group in groups.items():
        index = _DIGIT_VALUE[digit]
        children[index] = _updated(children[index], depth + fork + 1, group, load)
    branch = Branch(tuple(children))
    return branch if fork == 0 else Extension(path[:fork], branch)


def _prepend(path: str, child: Node, prefix: str, depth: int, load: NodeLoader) -> Node:
    """Return the node at `depth` that reaches `child` through `path`, merging the path into a leaf or extension."""
    child = _resolve(child, prefix + path, load)
    if isinstance(child, Leaf):
        return Leaf(child.key, child.value, depth)
    if isinstance(child, Extension):
        return Extension(path + child.path, child.child)
    return Extension(path, child)
