"""Copy a state between two databases, in chunks of trie nodes and code that verify themselves from the root down.

The receiver writes a node only after everything below it. So resuming after a crash, changing the peer and changing
the root are all the same: walk from the root, and skip what is already there. The nodes go into the live database,
where nothing refers to them until `sync_pivot.install_pivot` makes them a checkpoint.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec

from flashblocks.execution.chain.checkpoints import ChainFiles
from flashblocks.execution.chain.database import ACCOUNT_NODES, CODE, STORAGE_NODES, Row
from flashblocks.execution.chain.state_store import node_key
from flashblocks.execution.errors import ExecutionError
from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.primitives.keccak import keccak256
from flashblocks.execution.primitives.rlp import split_list, string_payload
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE

CHUNK_BYTES = 256 << 10
REQUEST_ITEMS_MAX = 256
REFERENCE_BYTES = 33
PROGRESS_DIGITS = 4


class InvalidChunk(ExecutionError):
    """A peer's response does not match the hashes that were requested."""


class StateItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A trie node or, in the table CODE, a contract's code. `reference` is its RLP-encoded hash."""

    table: Annotated[bytes, msgspec.Meta(min_length=1, max_length=33)]
    path: Annotated[str, msgspec.Meta(max_length=64)]
    reference: Annotated[bytes, msgspec.Meta(min_length=REFERENCE_BYTES, max_length=REFERENCE_BYTES)]

    @property
    def key(self) -> bytes:
        """The item's key in the database."""
        return CODE + self.reference[1:] if self.table == CODE else node_key(self.table, self.path, self.reference)


StateRequest = Annotated[list[tuple[StateItem, bool]], msgspec.Meta(max_length=REQUEST_ITEMS_MAX)]
"""Items, each with whether the nodes below it are wanted too. Code is sent only on request, because it is shared."""


def read_chunk(files: ChainFiles, request: StateRequest) -> Iterator[bytes]:
    """Yield the requested items depth first, until the chunk is full or one is missing. Raises StoreError."""
    size = 0
    for root, with_subtree in request:
        stack = [root]
        while stack:
            item = stack.pop()
            encoded = _read_item(files, item)
            if encoded is None or size >= CHUNK_BYTES:
                return
            size += len(encoded)
            yield encoded
            if with_subtree:
                stack += [child for child in reversed(_children(item, encoded)) if child.table != CODE]


@dataclass(slots=True)
class DownloadProgress:
    """What a state sync has downloaded, over all its peers and roots. `percent` is the position in the account trie."""

    percent: int = 0
    nodes: int = 0
    codes: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class _Pending:
    """An item that has not been received, or that waits for `missing_children`."""

    item: StateItem
    parent: _Pending | None
    encoded: bytes = b""
    missing_children: int = 0


class StateDownload:
    """Downloads the state with one root. No checkpoint may be written meanwhile, and any error ends the download."""

    def __init__(self, files: ChainFiles, root: bytes, progress: DownloadProgress) -> None:
        self.version = files.manifest.recent[-1].version + 2
        """Marks the downloaded nodes. It skips the version of an interrupted checkpoint, whose nodes lack children."""
        self._files = files
        self._progress = progress
        self._stack = [] if root == EMPTY_ROOT else [_Pending(StateItem(ACCOUNT_NODES, "", b"\xa0" + root), None)]
        self._requested: list[tuple[_Pending, bool]] = []
        self._nodes: list[Row] = []
        self._codes: list[Row] = []

    def next_request(self) -> StateRequest:
        """Write the complete subtrees, and return the next items; none once the state is whole. Raises StoreError."""
        self._write()
        self._requested = []
        while self._stack and len(self._requested) < REQUEST_ITEMS_MAX:
            pending = self._stack.pop()
            if self._has(pending.item):
                self._on_child_complete(pending.parent)
            else:
                self._requested.append((pending, self._is_new_subtree(pending.item)))
        self._write()
        return [(pending.item, with_subtree) for pending, with_subtree in self._requested]

    def receive(self, chunk: Sequence[bytes]) -> None:
        """Verify the response to the last request, as `read_chunk` orders it. Raises InvalidChunk."""
        remaining = iter(chunk)
        codes: list[_Pending] = []
        nodes: list[_Pending] = []
        for root, with_subtree in self._requested:
            stack = [root]
            while stack and (encoded := next(remaining, None)) is not None:
                children = self._accept(stack.pop(), encoded)
                if children and children[0].item.table == CODE:
                    codes.append(children.pop(0))
                if with_subtree:
                    stack += reversed(children)
                else:
                    nodes += children
            nodes += reversed(stack)
        self._stack += reversed(codes + nodes)  # code first, because all nodes above it wait in memory
        self._progress.size_bytes += sum(map(len, chunk))
        first = next((each.item for each in nodes if each.item.table != CODE), None)
        if first is not None:
            path = first.path if first.table == ACCOUNT_NODES else first.table[1:].hex()
            position = int(path[:PROGRESS_DIGITS].ljust(PROGRESS_DIGITS, "0"), 16)
            self._progress.percent = 100 * position // 16**PROGRESS_DIGITS

    def _accept(self, pending: _Pending, encoded: bytes) -> list[_Pending]:
        item = pending.item
        if keccak256(encoded) != item.reference[1:]:
            raise InvalidChunk(f"the state item 0x{item.reference[1:].hex()} does not match its hash")
        children = [_Pending(child, pending) for child in _children(item, encoded)]
        pending.encoded = encoded
        pending.missing_children = len(children) + 1
        self._on_child_complete(pending)
        if item.table == CODE:
            self._progress.codes += 1
        else:
            self._progress.nodes += 1
        return children

    def _on_child_complete(self, pending: _Pending | None) -> None:
        while pending is not None:
            pending.missing_children -= 1
            if pending.missing_children:
                return
            (self._codes if pending.item.table == CODE else self._nodes).append((pending.item.key, pending.encoded))
            pending = pending.parent

    def _write(self) -> None:
        self._files.database.write(self._codes)
        self._files.states.write_nodes(self._nodes, self.version)
        self._files.database.release_pages()
        self._codes = []
        self._nodes = []

    def _has(self, item: StateItem) -> bool:
        """Return whether everything below an item is on disk and will stay. Older versions' nodes may be deleted."""
        if item.table == CODE:
            return self._files.database.get(item.key) is not None
        states = self._files.states
        found = states.read_encoded(item.key)
        return found is not None and (
            found[0] == self.version or states.is_in_newest(item.table, item.path, item.reference)
        )

    def _is_new_subtree(self, item: StateItem) -> bool:
        """Return whether no version has a node at or below an item's path. Otherwise most of it may be unchanged."""
        rows = self._files.database.scan(item.table + item.path.encode(), page_rows=1)
        return item.table != CODE and next(rows, None) is None


def _read_item(files: ChainFiles, item: StateItem) -> bytes | None:
    if item.table == CODE:
        return files.database.get(item.key)
    found = files.states.read_encoded(item.key) if item.table[:1] in (ACCOUNT_NODES, STORAGE_NODES) else None
    return None if found is None else found[1]


def _children(item: StateItem, encoded: bytes) -> list[StateItem]:
    """Return what a verified item refers to by hash, in key order. An account's code precedes its storage."""
    table = item.table
    if table == CODE:
        return []
    parts = split_list(encoded)
    if len(parts) > 2:
        digits = [digit for digit, part in enumerate(parts) if len(part) == REFERENCE_BYTES]
        return [StateItem(table, f"{item.path}{digit:x}", parts[digit]) for digit in digits]
    node = trie.decode_node(encoded, item.reference, item.path)
    if isinstance(node, trie.Extension):
        return [StateItem(table, item.path + node.path, parts[1])] if len(parts[1]) == REFERENCE_BYTES else []
    if table != ACCOUNT_NODES or not isinstance(node, trie.Leaf):
        return []
    _, _, storage, code = split_list(string_payload(parts[1]))
    children = [] if code[1:] == NO_CODE.hash else [StateItem(CODE, "", code)]
    if storage[1:] != EMPTY_ROOT:
        children.append(StateItem(STORAGE_NODES + bytes.fromhex(node.key), "", storage))
    return children
