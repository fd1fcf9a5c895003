"""State tries on disk. A node's key is its path and its hash, so several versions of the state share the database.

Each version writes only the nodes that differ from the previous version, and lists the nodes that it replaces. Those
are deleted once no older version is needed. Because keys contain hashes, a `WorldState` needs no update when the
database moves on, and it cannot read a wrong node: it works until its nodes are deleted, and then raises MissingState.
"""

import struct
import weakref
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

import msgspec

from flashblocks.execution.chain.database import (
    ACCOUNT_NODES,
    CODE,
    HELD_NODES,
    RETAINED,
    STALE_NODES,
    STORAGE_NODES,
    WRITE_ROWS_MAX,
    Database,
    Row,
    number_key,
)
from flashblocks.execution.errors import MissingState
from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.primitives.rlp import split_list, string_payload
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.trie import Branch, Extension, Leaf, LoadedNode, Stored
from flashblocks.execution.state.world import Account, WorldState, slot_value

NODE_CACHE_BYTES_MAX = 8 << 20
NODE_OVERHEAD_BYTES = 300  # a decoded node takes this much, plus three times the size of its row
IMPORT_ROWS_MAX = 32_768  # the first version is written in key order, which dirties few pages
NODES_PER_PAUSE = 32

_VERSIONS = struct.Struct(">II")  # precedes a node: the versions that wrote it first and last

type _NodeCache = dict[tuple[bytes, str, bytes], tuple[LoadedNode, int]]
"""Nodes and their sizes in memory, by reference, path and table."""


class StaleNodes(msgspec.Struct, frozen=True, array_like=True):
    """Keys of nodes that `version` replaced. `retained` is the newest retained version before it."""

    version: int
    retained: int
    keys: list[bytes]


class WrittenState(NamedTuple):
    """A state whose nodes are on disk. It becomes a version when `rows` are written."""

    state: WorldState
    rows: list[Row]
    parents: list[tuple[Branch | Extension, trie.NodeSource]]
    fresh: list[LoadedNode]


def node_key(table: bytes, path: str, reference: bytes) -> bytes:
    """Return a node's key. `table` is ACCOUNT_NODES, or STORAGE_NODES followed by the hashed address."""
    return b"%b%b.%b" % (table, path.encode(), reference[1:17])


class StateStore:
    """Reads and writes the states in a database. Any thread may read; one thread at a time writes.

    A state does not keep its store alive. The store holds nodes, so a reference from a node back to the store would
    form a cycle, which the garbage collector cannot see.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.newest = WorldState()
        """The state of the newest version."""
        self._accounts: trie.NodeSource = partial(_read_node, weakref.ref(self), ACCOUNT_NODES)
        # When the young generation is full, it replaces the old one.
        self._young: _NodeCache = {}
        self._old: _NodeCache = {}
        self._young_bytes = 0

    def state(self, root: bytes) -> WorldState:
        """Return the stored state with this root. Raises MissingState or StoreError."""
        return WorldState(_stored_root(root, self._accounts)).detect_fork()

    # Reading

    def read_encoded(self, key: bytes) -> tuple[int, bytes] | None:
        """Return the last version that wrote a node, and the node's RLP. Return None if the key is absent."""
        row = self.database.get(key)
        return None if row is None else (_VERSIONS.unpack_from(row)[1], row[_VERSIONS.size :])

    def read_node(self, table: bytes, path: str, reference: bytes) -> LoadedNode:
        """Return a node from the cache or the database. Raises MissingState or StoreError."""
        key = reference, path, table
        entry = self._young.get(key)
        if entry is None:
            entry = self._old.get(key) or self._load_node(table, path, reference)
            self._young[key] = entry
            self._young_bytes += entry[1]
            if self._young_bytes > NODE_CACHE_BYTES_MAX // 2:
                self._old = self._young
                self._young = {}
                self._young_bytes = 0
        return entry[0]

    def _load_node(self, table: bytes, path: str, reference: bytes) -> tuple[LoadedNode, int]:
        """Return a node from the database, and the memory that it takes."""
        row = self.database.get(node_key(table, path, reference))
        if row is None:
            if self.is_in_newest(table, path, reference):
                raise self.database.corrupt(f"trie node {reference[1:].hex()} is missing")
            raise MissingState(f"missing trie node {reference[1:].hex()} (path {path}): the state has been pruned")
        node = trie.decode_node(row[_VERSIONS.size :], reference, path, self._source(table))
        size = NODE_OVERHEAD_BYTES + 3 * len(row)
        if type(node) is Leaf:
            assert isinstance(node.value, bytes)
            if table == ACCOUNT_NODES:
                node.value = account = self._decode_account(node.key, node.value)
                size += len(account.code.raw)
            else:
                node.value = slot_value(node.value) or node.value  # only forked chains store zeros, which stay encoded
        return node, size

    def _source(self, table: bytes) -> trie.NodeSource:
        return self._accounts if table == ACCOUNT_NODES else partial(_read_node, weakref.ref(self), table)

    def _decode_account(self, key: str, encoded: bytes) -> Account:
        nonce, balance, storage_root, code_hash = map(string_payload, split_list(encoded))
        code = Code.interned(code_hash)
        if code is None:
            raw = self.database.get(CODE + code_hash)
            if raw is None:
                raise self.database.corrupt(f"contract code {code_hash.hex()} is missing")
            code = Code.from_bytes(raw)
        storage = None if storage_root == EMPTY_ROOT else _stored_root(storage_root, self._source(_storage_table(key)))
        return Account(int.from_bytes(nonce), int.from_bytes(balance), code, storage)

    def is_in_newest(self, table: bytes, path: str, reference: bytes) -> bool:
        """Return whether the newest version needs a node, which tells damage from a state that is merely too old."""
        root = self.newest.node
        if table != ACCOUNT_NODES:
            account = trie.get(root, table[1:].hex())
            root = account.storage if isinstance(account, Account) else None
        return trie.reference_at(root, path) == reference

    # Writing

    def write(
        self, state: WorldState, version: int, retained: int = 0, pause: Callable[[], None] = lambda: None
    ) -> WrittenState:
        """Write the nodes and the code that `state` has and `newest` lacks. This changes no existing version.

        Args:
            retained: The newest version that outlives its successors.
            pause: Called after every few nodes.
        """
        written = WrittenState(state, [], [], [])
        stale: list[bytes] = []
        codes: dict[bytes, bytes] = {}
        nodes = self._new_nodes(written if version else None, state, stale, codes, pause)
        while rows := list(islice(nodes, WRITE_ROWS_MAX if version else IMPORT_ROWS_MAX)):
            self.write_nodes(rows, version)
        code_rows = iter(codes.items())
        while rows := list(islice(code_rows, WRITE_ROWS_MAX)):
            self.database.write(rows)
        for at in range(0, len(stale), WRITE_ROWS_MAX):
            chunk = StaleNodes(version, retained, stale[at : at + WRITE_ROWS_MAX])
            written.rows.append((STALE_NODES + number_key(version) + number_key(at), msgspec.msgpack.encode(chunk)))
        return written

    def write_nodes(self, rows: Sequence[Row], version: int) -> None:
        """Write encoded nodes by `node_key`. Some may exist already, because a value can change back."""
        known = self.database.get_many([key for key, _ in rows]) if version else {}
        stamp = _VERSIONS.pack(version, version)
        self.database.write(
            [(key, (min(known[key], stamp)[:4] + stamp[4:] if key in known else stamp) + node) for key, node in rows]
        )

    def _new_nodes(
        self,
        written: WrittenState | None,
        state: WorldState,
        stale: list[bytes],
        codes: dict[bytes, bytes],
        pause: Callable[[], None],
    ) -> Iterator[Row]:
        """Yield the rows of the new nodes, and collect the replaced nodes and the new code."""
        contracts: tuple[dict[str, Account], dict[str, Account]] = {}, {}  # before and after

        def compare(table: bytes, old_root: trie.Node | None, new_root: trie.Node | None) -> Iterator[Row]:
            source = self._source(table)
            if written is not None and isinstance(new_root, Branch):
                written.parents.append((new_root, source))  # even if it is unchanged
            for count, (path, old, new) in enumerate(trie.changed_nodes(old_root, new_root)):
                if count % NODES_PER_PAUSE == 0:
                    pause()
                for node, found in zip((old, new), contracts, strict=True):
                    if (
                        type(node) is Leaf
                        and type(account := node.value) is Account
                        and (account.storage is not None or account.code is not NO_CODE)
                    ):
                        found[node.key] = account
                if old is not None:
                    stale.append(node_key(table, path, old.ref))
                if new is not None:
                    if written is not None:
                        written.fresh.append(new)
                        if not isinstance(new, Leaf):
                            written.parents.append((new, source))
                    yield node_key(table, path, new.ref), trie.encode_node(new)

        yield from compare(ACCOUNT_NODES, self.newest.node, state.node)
        for key in sorted({*contracts[0], *contracts[1]}):
            before, after = (found.get(key, Account(0, 0, NO_CODE, None)) for found in contracts)
            if after.code.hash not in (before.code.hash, NO_CODE.hash):
                codes[CODE + after.code.hash] = after.code.raw
            yield from compare(_storage_table(key), before.storage, after.storage)

    def adopt(self, written: WrittenState) -> None:
        """Make a committed state the newest version, and free its nodes that did not change since the last version.

        Replacing a child by its `Stored` form changes no value, so other states and threads may share the parent.
        """
        self.newest = written.state
        fresh = set(map(id, written.fresh))

        def unloaded(child: trie.Node, source: trie.NodeSource) -> trie.Node:
            is_kept = isinstance(child, Stored | bytes) or id(child) in fresh or len(child.ref) != 33
            return child if is_kept else Stored(child.ref, source)  # type: ignore[union-attr]

        for parent, source in written.parents:
            if isinstance(parent, Extension):
                parent.child = unloaded(parent.child, source)
            else:
                parent.children = tuple(
                    [c if c is None or type(c) is Stored else unloaded(c, source) for c in parent.children]
                )

    # Deleting

    def delete_stale(self, oldest_version: int, pause: Callable[[], None]) -> None:
        """Delete the nodes that only versions before `oldest_version` need, unless such a version is retained."""
        for table in (STALE_NODES, HELD_NODES):
            for key, value in self.database.scan(table, page_rows=1):
                chunk = msgspec.msgpack.decode(value, type=StaleNodes)
                is_retained = self.database.get(RETAINED + number_key(chunk.retained)) is not None
                if chunk.version > oldest_version or (table == HELD_NODES and is_retained):
                    break
                deleted = [key]
                held: list[bytes] = []
                for node, row in self.database.get_many(chunk.keys).items():
                    first, last = _VERSIONS.unpack_from(row)
                    if last < chunk.version:  # otherwise a later version wrote the node again
                        (held if is_retained and first <= chunk.retained else deleted).append(node)
                rest = msgspec.msgpack.encode(msgspec.structs.replace(chunk, keys=held))
                self.database.write(
                    [(HELD_NODES + number_key(chunk.retained) + key[1:], rest)] if held else [], deleted
                )
                pause()


def _read_node(owner: weakref.ref[StateStore], table: bytes, path: str, reference: bytes) -> LoadedNode:
    store = owner()
    if store is None:
        raise MissingState(f"missing trie node {reference[1:].hex()} (path {path}): its store has been closed")
    return store.read_node(table, path, reference)


def _stored_root(root: bytes, source: trie.NodeSource) -> Stored | None:
    return None if root == EMPTY_ROOT else Stored(b"\xa0" + root, source)


def _storage_table(account_key: str) -> bytes:
    return STORAGE_NODES + bytes.fromhex(account_key)
