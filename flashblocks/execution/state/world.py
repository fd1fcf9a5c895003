"""The state of the chain after a block: an immutable handle on persistent tries.

A `WorldState` holds the root of the account trie and, for a partial state, a loader. Blocks, flashblocks, forks and
reorgs are different handles that share all unchanged nodes. Dropping a handle frees the nodes that only it used.
"""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Protocol

import msgspec

from flashblocks.execution.errors import ExecutionError, MissingState, StateNotFetched
from flashblocks.execution.primitives.header import EMPTY_ROOT
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot, keccak256
from flashblocks.execution.primitives.rlp import encode_uint, split_list, string_payload, wrap_list
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.fork_markers import FORK_KEY, FORK_KEY_BYTES, PARTIAL_STORAGE_KEY, write_slots

APPLIED_ACCOUNTS_MAX = 256
"""A diff is applied in parts, so that the nodes that reading its accounts has loaded are still cached for writing."""


class Account(msgspec.Struct, frozen=True, gc=False):
    """One account as the state trie holds it; `storage` is the root node of its storage trie."""

    nonce: int
    balance: int  # wei
    code: Code
    storage: trie.Node | None

    def with_storage(self, storage: trie.Node | None) -> Account:
        """Return the account with another storage trie."""
        return Account(self.nonce, self.balance, self.code, storage)

    def rlp(self) -> bytes:
        """Encode the account as a leaf of the state trie (yellow paper §4.1)."""
        return wrap_list(
            encode_uint(self.nonce)
            + encode_uint(self.balance)
            + b"\xa0"
            + trie.root_hash(self.storage)
            + b"\xa0"
            + self.code.hash
        )


ABSENT_ACCOUNT = Account(0, 0, NO_CODE, None)
"""Marks an account that is known not to exist on a forked chain."""


class ForkStateSource(Protocol):
    """Fetched state of a forked chain that no block has imported yet. For reads only, never for building blocks."""

    def account(self, address: bytes) -> Account | None:
        """Return an account as of the fork block. Raises StateNotFetched."""

    def slot(self, address: bytes, slot: int) -> int:
        """Return a storage value as of the fork block. Raises StateNotFetched."""


class AccountDiff(msgspec.Struct, frozen=True, array_like=True):
    """One changed account, keyed by its hashed address. `storage` holds only changed slots (hashed slot → value)."""

    key: bytes
    exists: bool
    nonce: int = 0
    balance: bytes = b""  # big endian: MessagePack integers end at 64 bits
    code_hash: bytes = b""
    storage: dict[bytes, bytes] = {}


class StateDiff(msgspec.Struct, frozen=True, array_like=True):
    """The changes between two states, sufficient to rebuild the second from the first."""

    parent_root: bytes
    root: bytes
    accounts: tuple[AccountDiff, ...]
    codes: dict[bytes, bytes]  # code hash → code, for each account whose code changed

    @property
    def change_count(self) -> int:
        """The number of changed accounts and slots."""
        return len(self.accounts) + sum([len(account.storage) for account in self.accounts])

    def to_bytes(self) -> bytes:
        """Serialize the diff as MessagePack, for storage or transfer."""
        return msgspec.msgpack.encode(self)

    @staticmethod
    def from_bytes(encoded: bytes) -> StateDiff:
        """Deserialize the output of `to_bytes`. Raises ExecutionError for malformed input."""
        try:
            return msgspec.msgpack.decode(encoded, type=StateDiff)
        except msgspec.DecodeError as error:
            raise ExecutionError(f"state diff: {error}") from error


class WorldState:
    """An immutable snapshot of all accounts. Derive the next one by executing a block or with `apply_diff`."""

    __slots__ = ("_codes", "_fork_source", "_load", "is_forked", "node")

    def __init__(
        self,
        node: trie.Node | None = None,
        load: trie.NodeLoader = trie.no_load,
        codes: Callable[[bytes], bytes] | None = None,
        *,
        is_forked: bool = False,
        fork_source: ForkStateSource | None = None,
    ) -> None:
        self.node = node
        self._load = load
        self._codes = codes
        self.is_forked = is_forked  # absent state may exist on the forked chain; see `state.fork_markers`
        self._fork_source = fork_source

    @staticmethod
    def from_witness(root: bytes, nodes: Mapping[bytes, bytes]) -> WorldState:
        """Build a partial state from `nodes`, which maps hashes to trie nodes and contract code.

        Reading anything that the witness lacks raises MissingState.
        """

        def load(hashed: bytes) -> bytes:
            try:
                return nodes[hashed]
            except KeyError:
                raise MissingState(f"the witness has no entry for {hashed.hex()}") from None

        state = WorldState(trie.root_reference(root), load, load)
        with suppress(MissingState):
            state.detect_fork()
        return state

    def detect_fork(self) -> WorldState:
        """Set `is_forked` of a state that was just loaded, and return the state."""
        self.is_forked = _is_fork_marker(self._account_at(FORK_KEY))
        return self

    @property
    def root(self) -> bytes:
        """The state root that a header carries."""
        return trie.root_hash(self.node)

    @property
    def load(self) -> trie.NodeLoader:
        """The function that loads trie nodes that are not in memory."""
        return self._load

    def with_fork_source(self, fork_source: ForkStateSource) -> WorldState:
        """Return this forked state with `fork_source` as the fallback for state that was not imported."""
        return WorldState(self.node, self._load, self._codes, is_forked=self.is_forked, fork_source=fork_source)

    def stored_account(self, address: bytes) -> Account | None:
        """Return the account as stored in the trie. On a fork, None means unfetched and ABSENT_ACCOUNT nonexistent."""
        return self._account_at(hashed_address(address))

    def stored_accounts(self) -> dict[str, Account]:
        """Return every account in the trie, by hashed address."""
        return {key: self._decode(value) for key, value in trie.items(self.node, self._load)}

    def stored_slots(self, account: Account) -> dict[str, int]:
        """Return every value in an account's storage trie, by hashed slot."""
        return {key: slot_value(value) for key, value in trie.items(account.storage, self._load)}

    def has_slot(self, account: Account | None, key: str) -> bool:
        """Return whether the account's storage trie contains the hashed slot, that is, it was fetched or written."""
        return account is not None and trie.get(account.storage, key, self._load) is not None

    def account(self, address: bytes) -> Account | None:
        """Return the account, or None if it does not exist. Raises StateNotFetched if a fork has not fetched it."""
        found = self.stored_account(address)
        if not self.is_forked:
            return found
        if found is not None:
            return None if found == ABSENT_ACCOUNT else found
        if self._fork_source is None:
            raise StateNotFetched(address)
        return self._fork_source.account(address)

    def _account_at(self, key: str) -> Account | None:
        value = trie.get(self.node, key, self._load)
        if value is None or type(value) is Account:
            return value
        return self._decode(value)

    def _decode(self, value: trie.Value) -> Account:
        if isinstance(value, Account):
            return value
        assert isinstance(value, bytes)
        nonce, balance, storage_root, code_hash = (string_payload(part) for part in split_list(value))
        if code_hash == NO_CODE.hash:
            code = NO_CODE
        elif self._codes is None:
            raise MissingState(f"contract code {code_hash.hex()} is not in memory")
        else:
            code = Code.deferred(code_hash, self._codes)
        return Account(
            int.from_bytes(nonce, "big"), int.from_bytes(balance, "big"), code, trie.root_reference(storage_root)
        )

    def balance(self, address: bytes) -> int:
        """Return an account's balance in wei."""
        account = self.account(address)
        return account.balance if account else 0

    def nonce(self, address: bytes) -> int:
        """Return an account's next nonce."""
        account = self.account(address)
        return account.nonce if account else 0

    def code(self, address: bytes) -> bytes:
        """Return an account's bytecode, which is empty if it has none."""
        account = self.account(address)
        return account.code.raw if account else b""

    def storage(self, address: bytes, slot: int) -> int:
        """Return a storage value as an integer."""
        account = self.account(address)
        return self.read_slot(account, slot) if account else 0

    def read_slot(self, account: Account, slot: int) -> int:
        """Return a storage value of an already loaded account. Raises StateNotFetched if a fork has not fetched it."""
        storage = account.storage
        if storage is None:
            return 0
        value = trie.get(storage, hashed_slot(slot), self._load)
        if (
            value is None
            and self.is_forked
            and (owner := slot_value(trie.get(storage, PARTIAL_STORAGE_KEY, self._load)))
        ):
            address = owner.to_bytes(20, "big")
            if self._fork_source is None:
                raise StateNotFetched(address, slot)
            return self._fork_source.slot(address, slot)
        return slot_value(value)

    def write_slots(self, storage: trie.Node | None, values: dict[str, int]) -> trie.Node | None:
        """Return an account's storage trie after writing `values`, keyed by hashed slot."""
        return write_slots(storage, values, forked=self.is_forked, load=self._load)

    def storage_root(self, address: bytes) -> bytes:
        """Return the root hash of an account's storage trie."""
        account = self.account(address)
        return trie.root_hash(account.storage) if account else EMPTY_ROOT

    def with_accounts(self, changes: Mapping[str, Account | None]) -> WorldState:
        """Return the state after replacing whole accounts, keyed by hashed address (64 hex digits)."""
        is_forked = self.is_forked or _is_fork_marker(changes.get(FORK_KEY))
        if is_forked:  # record deletions explicitly, so that they do not look unfetched
            changes = {key: ABSENT_ACCOUNT if account is None else account for key, account in changes.items()}
        node = trie.update(self.node, changes, self._load)
        return WorldState(node, self._load, self._codes, is_forked=is_forked, fork_source=self._fork_source)

    def diff(self, parent: WorldState) -> StateDiff:
        """Return the changes from `parent` to this state, in time proportional to the size of the change.

        `diff(WorldState())` is a complete snapshot.
        """
        accounts = []
        codes: dict[bytes, bytes] = {}
        for key, (before, after) in trie.difference(parent.node, self.node, self._load).items():
            old = None if before is None else parent._decode(before)
            new = None if after is None else self._decode(after)
            accounts.append(_account_diff(key, old, new, self._load))
            if new is not None and new.code is not NO_CODE and (old is None or old.code.hash != new.code.hash):
                codes[new.code.hash] = new.code.raw
        return StateDiff(parent.root, self.root, tuple(accounts), codes)

    def apply_diff(self, diff: StateDiff) -> WorldState:
        """Return the state after `diff`. Raises ExecutionError if its parent root or resulting root does not match."""
        if diff.parent_root != self.root:
            raise ExecutionError(f"state diff starts at {diff.parent_root.hex()}, this state is {self.root.hex()}")
        codes = {keccak256(raw): raw for raw in diff.codes.values()}
        forked = self.is_forked or any(change.key == FORK_KEY_BYTES and change.storage for change in diff.accounts)
        accounts = diff.accounts
        if len(accounts) > APPLIED_ACCOUNTS_MAX:  # the fork marker goes first, because it changes how to delete
            accounts = tuple(sorted(accounts, key=lambda change: (change.key != FORK_KEY_BYTES, change.key)))
        after = self
        for at in range(0, len(accounts), APPLIED_ACCOUNTS_MAX):
            part = accounts[at : at + APPLIED_ACCOUNTS_MAX]
            after = after.with_accounts({each.key.hex(): self._apply_account(each, codes, forked) for each in part})
        if after.root != diff.root:
            raise ExecutionError(f"state diff leads to {after.root.hex()}, not to {diff.root.hex()}")
        return after

    def _apply_account(self, change: AccountDiff, codes: Mapping[bytes, bytes], forked: bool) -> Account | None:
        if not change.exists:
            return None
        old = self._account_at(change.key.hex())
        if old is not None and old.code.hash == change.code_hash:
            code = old.code
        elif change.code_hash == NO_CODE.hash:
            code = NO_CODE
        elif change.code_hash in codes:
            code = Code.from_bytes(codes[change.code_hash])
        else:
            raise ExecutionError(f"state diff lacks the code {change.code_hash.hex()}")
        slots = {key.hex(): int.from_bytes(value, "big") for key, value in change.storage.items()}
        storage = write_slots(old.storage if old else None, slots, forked=forked, load=self._load)
        return Account(change.nonce, int.from_bytes(change.balance, "big"), code, storage)


def _is_fork_marker(account: Account | None) -> bool:
    """Return whether the account at FORK_ADDRESS marks a fork. Anyone can send it ether, but not give it storage."""
    return account is not None and account.storage is not None


def slot_value(value: trie.Value | None) -> int:
    """Return a storage leaf as an integer, whether it was written in memory or loaded as RLP."""
    if value is None:
        return 0
    if isinstance(value, int):
        return value
    assert isinstance(value, bytes)
    return int.from_bytes(string_payload(value), "big")


def _account_diff(key: str, old: Account | None, new: Account | None, load: trie.NodeLoader) -> AccountDiff:
    if new is None:
        return AccountDiff(bytes.fromhex(key), False)
    changed = trie.difference(old.storage if old else None, new.storage, load)
    storage = {
        bytes.fromhex(slot): slot_value(after).to_bytes(32, "big").lstrip(b"\0") for slot, (_, after) in changed.items()
    }
    balance = new.balance.to_bytes(32, "big").lstrip(b"\0")
    return AccountDiff(bytes.fromhex(key), True, new.nonce, balance, new.code.hash, storage)
