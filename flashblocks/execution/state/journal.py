"""The state of a block under construction: its writes on top of a `WorldState`, with an undo log.

Method names and arguments are those that py-evm's opcodes call on `computation.state`, so this object replaces py-evm's
state and account database. A single list of (container, key, old value) entries undoes accounts, storage (whose
container is the address), transient storage and warm sets, so a checkpoint is just the length of that list.
"""

from collections.abc import Iterable
from typing import Any

from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.world import Account, WorldState

AccountRecord = tuple[int, int, Code]  # nonce, balance in wei, code

EMPTY_RECORD: AccountRecord = (0, 0, NO_CODE)
BALANCE_END = 1 << 256
EDITOR_ADDRESS = bytes.fromhex("ed17") + bytes(18)
"""The sender of a development chain's state edits (see `block.state_edits`). It has no private key."""
_UNREAD: Any = object()

# A transaction that writes one slot in a loop leaves an undo entry per write; from this length on, only the oldest
# entry per slot is kept when the transaction ends.
COMPACT_ABOVE_ENTRIES = 256


class Journal:
    """All writes since the block started. They are readable immediately and can be reverted to any checkpoint."""

    def __init__(self, base: WorldState) -> None:
        self.base = base
        self.accounts: dict[bytes, AccountRecord | None] = {}
        self.storage: dict[bytes, dict[int, int]] = {}
        self.storage_version: object = None
        """Set by a holder of a copy of the storage, and reset by every change, which outdates that copy."""
        self.transient: dict[tuple[bytes, int], bytes] = {}
        self.warm: set[Any] = set()  # addresses and (address, slot): EIP-2929
        self.warm_from_start: frozenset[bytes] = frozenset()
        self.undo: list[tuple[Any, Any, Any]] = []
        self.original: dict[tuple[bytes, int], int] = {}  # storage as it was before this transaction: EIP-2200
        self._base_accounts: dict[bytes, Account | None] = {}
        self._transaction_start = 0
        self._has_transaction_scoped_undo = False  # whether `undo` may have entries for `warm` or `transient`
        self._may_have_empty_accounts = False  # whether an empty account may have been written
        self._touched_before: frozenset[bytes] = frozenset()  # accounts written before this journal was copied
        self._balances_before: dict[bytes, int] = {}  # of those accounts, if known: saves reading them from the trie
        self._touched: set[bytes] = set()
        self._touched_upto = 0  # length of the prefix of `undo` that `_touched` covers
        # The state as of the last `world_state()`, and the writes since.
        self._assembled = base
        self._dirty_accounts: set[bytes] = set()
        self._dirty_slots: dict[bytes, set[int]] = {}
        self._storage_nodes: dict[bytes, trie.Node | None] = {}

    # Transactions

    def begin_transaction(self, warm: frozenset[bytes]) -> None:
        """Reset the per-transaction state. `warm` are the addresses that are warm from the start."""
        self.end_transaction()
        self.warm_from_start = warm
        self.warm = set(warm)
        self.original = {}
        self.transient = {}

    def end_transaction(self) -> None:
        """Trim the finished transaction's undo entries to those needed to revert it as a whole."""
        start = self._transaction_start
        undo = self.undo
        compact = len(undo) - start > COMPACT_ABOVE_ENTRIES
        if compact or self._has_transaction_scoped_undo:
            self._has_transaction_scoped_undo = False
            retained = []
            seen = set()
            warm = self.warm
            transient = self.transient
            for entry in undo[start:]:
                container = entry[0]
                if container is warm or container is transient:
                    continue
                if compact:
                    slot_key = (container if type(container) is bytes else id(container), entry[1])
                    if slot_key in seen:
                        continue
                    seen.add(slot_key)
                retained.append(entry)
            undo[start:] = retained
        self._transaction_start = len(undo)

    def written_accounts(self) -> set[bytes]:
        """Return the addresses whose record the current transaction wrote and did not revert."""
        accounts = self.accounts
        return {key for container, key, _ in self.undo[self._transaction_start :] if container is accounts}

    def delete_empty(self) -> None:
        """Remove the accounts that the current transaction has written and left empty (EIP-161)."""
        if self._may_have_empty_accounts:
            for address in self.written_accounts():
                if self.accounts[address] == EMPTY_RECORD and not self._keeps_storage(address):
                    self.delete_account(address)

    def _keeps_storage(self, address: bytes) -> bool:
        """Return whether an empty account stays: as in anvil, it does if a state edit may have given it storage."""
        account = self._base_account(address)
        if account is None or account.storage is None:
            return False
        editor = self.base.stored_account(EDITOR_ADDRESS)
        return editor is not None and editor.storage is not None

    def snapshot(self) -> int:
        """Return a checkpoint for `revert`, either inside a transaction or between two."""
        return len(self.undo)

    def revert(self, checkpoint: int) -> None:
        """Undo all writes since `checkpoint`.

        Restored values are marked dirty, because the reverted value may already be in the assembled trie.
        """
        undo = self.undo
        while len(undo) > checkpoint:
            container, key, old = undo.pop()
            if type(container) is bytes:
                self.storage[container][key] = old
                self._mark_slot_dirty(container, key)
            elif type(container) is set:
                container.discard(key)
            elif container is self._base_accounts:
                self._rebase_storage(key, *old)
            else:
                container[key] = old
                if container is self.accounts:
                    self._dirty_accounts.add(key)
        if checkpoint < self._touched_upto:
            self._touched = set()
            self._touched_upto = 0
        if checkpoint < self._transaction_start:
            self._transaction_start = checkpoint
            self.warm = set()
            self.transient = {}
            self.original = {}

    def commit(self, checkpoint: int) -> None:
        """Do nothing: writes stay unless they are reverted. py-evm requires this method."""

    # Accounts

    def record(self, address: bytes) -> AccountRecord | None:
        """Return an account's nonce, balance and code, or None if it does not exist."""
        found = self.accounts.get(address, _UNREAD)
        if found is _UNREAD:
            account = self._base_account(address)
            found = self.accounts[address] = None if account is None else (account.nonce, account.balance, account.code)
        return found  # type: ignore

    def _base_account(self, address: bytes) -> Account | None:
        found = self._base_accounts.get(address, _UNREAD)
        if found is _UNREAD:
            found = self._base_accounts[address] = self.base.account(address)
        return found  # type: ignore

    def write(self, address: bytes, record: AccountRecord | None) -> None:
        """Replace an account's record."""
        accounts = self.accounts
        if record == EMPTY_RECORD:
            self._may_have_empty_accounts = True
        self.undo.append((accounts, address, accounts.get(address) or self.record(address)))
        accounts[address] = record
        self._dirty_accounts.add(address)

    def get_balance(self, address: bytes) -> int:
        """Return an account's balance in wei."""
        record = self.record(address)
        return record[1] if record else 0

    def set_balance(self, address: bytes, balance: int) -> None:
        """Set the balance in wei. It wraps at 2^256, which SELFDESTRUCT can exceed."""
        nonce, _, code = self.record(address) or EMPTY_RECORD
        self.write(address, (nonce, balance % BALANCE_END, code))

    def delta_balance(self, address: bytes, delta: int) -> None:
        """Add `delta` wei, which may be negative, to an account's balance. The sum wraps at 2^256, as in geth."""
        accounts = self.accounts  # `write` inlined, because a plain transfer calls this six times
        old = accounts.get(address) or self.record(address)
        nonce, balance, code = old or EMPTY_RECORD
        balance += delta
        if not 0 < balance < BALANCE_END:
            balance %= BALANCE_END
            self._may_have_empty_accounts = True
        self.undo.append((accounts, address, old))
        accounts[address] = nonce, balance, code
        self._dirty_accounts.add(address)

    def overflows(self, sender: bytes, to: bytes, value: int) -> bool:
        """Return whether a transfer would take a balance beyond 256 bits. As in revm, the call then runs out of gas."""
        return self.get_balance(to) + value >= BALANCE_END and sender != to

    def credit(self, address: bytes, amount: int) -> None:
        """Add wei to an account's balance. A zero amount only touches the account (EIP-161)."""
        if amount:
            self.delta_balance(address, amount)
        else:
            self.touch_account(address)

    def get_nonce(self, address: bytes) -> int:
        """Return an account's next nonce."""
        record = self.record(address)
        return record[0] if record else 0

    def set_nonce(self, address: bytes, nonce: int) -> None:
        """Set the next nonce."""
        _, balance, code = self.record(address) or EMPTY_RECORD
        self.write(address, (nonce, balance, code))

    def increment_nonce(self, address: bytes) -> None:
        """Increment an account's nonce."""
        nonce, balance, code = self.record(address) or EMPTY_RECORD
        self.write(address, (nonce + 1, balance, code))

    def code_of(self, address: bytes) -> Code:
        """Return an account's `Code` object, which is empty if the account does not exist."""
        record = self.record(address)
        return record[2] if record else NO_CODE

    def get_code(self, address: bytes) -> bytes:
        """Return an account's bytecode."""
        return self.code_of(address).raw

    def get_code_hash(self, address: bytes) -> bytes:
        """Return the hash of an account's code."""
        return self.code_of(address).hash

    def set_code(self, address: bytes, code: bytes) -> None:
        """Set an account's code."""
        nonce, balance, _ = self.record(address) or EMPTY_RECORD
        self.write(address, (nonce, balance, Code.from_bytes(code)))

    def account_exists(self, address: bytes) -> bool:
        """Return whether the account has a record, even an empty one."""
        return self.record(address) is not None

    def account_is_empty(self, address: bytes) -> bool:
        """Return whether the account has no nonce, balance or code (EIP-161)."""
        record = self.record(address)
        return record is None or record == EMPTY_RECORD

    def has_code_or_nonce(self, address: bytes) -> bool:
        """Return whether creating a contract here would collide (EIP-684). Storage counts too (EIP-7610)."""
        record = self.record(address)
        if record is None:
            return False
        if record[0] or record[2] is not NO_CODE:
            return True
        account = self._base_account(address)
        return account is not None and account.storage is not None

    def touch_account(self, address: bytes) -> None:
        """Touch an account, so that it is removed at the end of the transaction if it is empty (EIP-161)."""
        record = self.record(address)
        if record is not None and record == EMPTY_RECORD:
            self.write(address, record)

    def delete_account(self, address: bytes) -> None:
        """Remove an account that this transaction created, or an empty one (EIP-6780, EIP-161)."""
        self.delete_storage(address)
        self.write(address, None)
        account = self._base_account(address)
        if account is not None and account.storage is not None:  # the block may create the account again
            self.undo.append((self._base_accounts, address, (account, self.storage.get(address, {}))))
            self._rebase_storage(address, account.with_storage(None), {})

    def _rebase_storage(self, address: bytes, account: Account, slots: dict[int, int]) -> None:
        """Make an account's storage that of `account` with `slots` on top."""
        self._base_accounts[address] = account
        self._storage_nodes.pop(address, None)
        self.storage[address] = slots
        self.storage_version = None
        self._dirty_slots[address] = set(slots)

    # Storage

    def get_storage(self, address: bytes, slot: int, from_journal: bool = True) -> int:
        """Return a storage value or, with `from_journal=False`, its value before this transaction (EIP-2200)."""
        if not from_journal:
            original = self.original.get((address, slot))
            if original is not None:
                return original
        slots = self.storage.get(address)
        if slots is None:
            slots = self.storage[address] = {}
        value = slots.get(slot)
        if value is None:
            account = self._base_account(address)
            value = slots[slot] = 0 if account is None else self.base.read_slot(account, slot)
        return value

    def set_storage(self, address: bytes, slot: int, value: int) -> None:
        """Write a storage word."""
        current = self.get_storage(address, slot)
        slot_key = (address, slot)
        if slot_key not in self.original:
            self.original[slot_key] = current
        slots = self.storage[address]
        self.undo.append((address, slot, current))
        slots[slot] = value
        self._mark_slot_dirty(address, slot)

    def overwrite_storage(self, address: bytes, slot: int, value: int) -> None:
        """Write a slot without fetching its old value from a forked chain, which could raise `StateNotFetched`."""
        if self.base.is_forked:
            self.storage.setdefault(address, {}).setdefault(slot, 0)
        self.set_storage(address, slot, value)

    def write_slots(self, address: bytes, words: Iterable[tuple[int, int]]) -> None:
        """Write (slot, value) pairs. Each slot must have been read before, or be empty."""
        slots = self.storage.get(address)
        if slots is None:
            slots = self.storage[address] = {}
        self.storage_version = None
        dirty = self._dirty_slots.setdefault(address, set())
        for slot, value in words:
            self.undo.append((address, slot, slots.get(slot, 0)))
            slots[slot] = value
            dirty.add(slot)

    def has_empty_storage(self, address: bytes) -> bool:
        """Return whether the account's storage is known to be empty, without reading any slot."""
        account = self._base_account(address)
        if account is not None and account.storage is not None:
            return False
        slots = self.storage.get(address)
        return not slots or not any(slots.values())

    def _mark_slot_dirty(self, address: bytes, slot: int) -> None:
        self.storage_version = None
        dirty = self._dirty_slots.get(address)
        if dirty is None:
            self._dirty_slots[address] = {slot}
        else:
            dirty.add(slot)

    def replace_storage(self, address: bytes, slots: dict[int, int]) -> None:
        """Replace the account's whole storage with `slots`.

        This cannot be undone, so use it only on temporary states.
        """
        account = self._base_account(address)
        if account is not None:
            self._base_accounts[address] = account.with_storage(None)
        self.storage[address] = {}
        self.storage_version = None
        for slot, value in slots.items():
            self.set_storage(address, slot, value)

    def delete_storage(self, address: bytes) -> None:
        """Clear the slots of an account that this journal has read or written."""
        for slot, value in list(self.storage.get(address, {}).items()):
            if value:
                self.set_storage(address, slot, 0)

    def get_transient_storage(self, address: bytes, slot: int) -> bytes:
        """Return a transient storage value (EIP-1153)."""
        return self.transient.get((address, slot), b"")

    def set_transient_storage(self, address: bytes, slot: int, value: bytes) -> None:
        """Set a transient storage value (EIP-1153)."""
        slot_key = (address, slot)
        self.undo.append((self.transient, slot_key, self.transient.get(slot_key, b"")))
        self._has_transaction_scoped_undo = True
        self.transient[slot_key] = value

    # Warm sets (EIP-2929)

    def is_address_warm(self, address: bytes) -> bool:
        """Return whether this transaction has already accessed the address."""
        return address in self.warm

    def mark_address_warm(self, address: bytes) -> None:
        """Mark an address as warm."""
        if address not in self.warm:
            self.warm.add(address)
            self.undo.append((self.warm, address, None))
            self._has_transaction_scoped_undo = True

    def is_storage_warm(self, address: bytes, slot: int) -> bool:
        """Return whether this transaction has already accessed the slot."""
        return (address, slot) in self.warm

    def mark_storage_warm(self, address: bytes, slot: int) -> None:
        """Mark a storage slot as warm."""
        slot_key = (address, slot)
        if slot_key not in self.warm:
            self.warm.add(slot_key)
            self.undo.append((self.warm, slot_key, None))
            self._has_transaction_scoped_undo = True

    # The resulting state

    def world_state(self) -> WorldState:
        """Return the state after all writes so far. Only changes since the last call are hashed."""
        if not self._dirty_accounts and not self._dirty_slots:
            return self._assembled
        for address, slots in self._dirty_slots.items():
            values = self.storage[address]
            before = self._storage_node(address)
            changes = {hashed_slot(slot): values[slot] for slot in slots}
            self._storage_nodes[address] = self.base.write_slots(before, changes)
            self._dirty_accounts.add(address)
        accounts: dict[str, Account | None] = {}
        for address in self._dirty_accounts:
            record = self.record(address)
            accounts[hashed_address(address)] = (
                None if record is None else Account(record[0], record[1], record[2], self._storage_node(address))
            )
        self._assembled = self._assembled.with_accounts(accounts)
        self._dirty_accounts.clear()
        self._dirty_slots.clear()
        return self._assembled

    def _storage_node(self, address: bytes) -> trie.Node | None:
        if address in self._storage_nodes:
            return self._storage_nodes[address]
        account = self._base_account(address)
        return account.storage if account else None

    def touched_balances(self) -> dict[bytes, int]:
        """Return the balance, in wei, of each of the `touched_addresses`."""
        balances = self._balances_before.copy()
        # In order, because a few sorted runs are cheaper for the encoder to sort.
        for address in sorted(self.touched_addresses().difference(balances) | self._touched):
            balances[address] = self.get_balance(address)
        return balances

    def touched_addresses(self) -> set[bytes]:
        """Return every account whose record or storage the block has written. Call this only between transactions."""
        self.end_transaction()
        touched = self._touched
        for container, key, _ in self.undo[self._touched_upto :]:
            touched.add(container if type(container) is bytes else key)
        self._touched_upto = len(self.undo)
        return touched | self._touched_before
