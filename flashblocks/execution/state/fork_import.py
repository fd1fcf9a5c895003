"""State fetched from the forked chain, and the deposit transaction that imports it into the local state.

Values at the fork block never change, so it does not matter which node fetched them, when, or how often. An import
never overwrites state that is already present.
"""

from collections.abc import Iterator

import msgspec

from flashblocks.execution.errors import InvalidTransaction
from flashblocks.execution.primitives.keccak import hashed_address, hashed_slot, keccak256
from flashblocks.execution.primitives.transaction import Transaction, encode_deposit, intrinsic_and_floor_gas
from flashblocks.execution.state import trie
from flashblocks.execution.state.code import NO_CODE, Code
from flashblocks.execution.state.fork_markers import FORK_ADDRESS, PARTIAL_STORAGE_KEY, ZERO_LEAF, unfetched_storage
from flashblocks.execution.state.world import ABSENT_ACCOUNT, Account, WorldState


class FetchedAccount(msgspec.Struct, frozen=True, array_like=True):
    """An account fetched from the forked chain. `balance` is in wei, big-endian without leading zeros."""

    nonce: int
    balance: bytes
    code: bytes

    def to_account(self, address: bytes) -> Account | None:
        """Convert to a local account with no slots fetched yet. Return None if the account does not exist."""
        if not (self.nonce or self.balance or self.code):
            return None
        # An account with no nonce and no code has no storage (EIP-161, EIP-7702).
        storage = unfetched_storage(address) if self.nonce or self.code else None
        code = Code.from_bytes(self.code) if self.code else NO_CODE
        return Account(self.nonce, int.from_bytes(self.balance, "big"), code, storage)


class FetchedState(msgspec.Struct, frozen=True, array_like=True):
    """Fetched accounts by address, and slots by address and 32-byte key. Values have no leading zeros."""

    accounts: dict[bytes, FetchedAccount] = {}
    slots: dict[bytes, dict[bytes, bytes]] = {}

    def __bool__(self) -> bool:
        return bool(self.accounts or self.slots)

    def missing_in(self, state: WorldState) -> FetchedState:
        """Return the accounts and slots that `state` can import and does not have yet."""
        accounts = {
            address: fetched_account
            for address, fetched_account in self.accounts.items()
            if state.stored_account(address) is None
        }
        slots: dict[bytes, dict[bytes, bytes]] = {}
        for address, values in self.slots.items():
            account = accounts[address].to_account(address) if address in accounts else state.stored_account(address)
            if state.has_slot(account, PARTIAL_STORAGE_KEY):
                fresh = {slot: value for slot, value in values.items() if not state.has_slot(account, _slot_key(slot))}
                slots |= {address: fresh} if fresh else {}
        return FetchedState(accounts, slots)

    def split(self, bytes_max: int) -> Iterator[FetchedState]:
        """Split into pieces of about `bytes_max` at most. An account precedes its slots and is never divided."""
        accounts: dict[bytes, FetchedAccount] = {}
        slots: dict[bytes, dict[bytes, bytes]] = {}
        size = 0
        for address in (*self.accounts, *(address for address in self.slots if address not in self.accounts)):
            fetched_account = self.accounts.get(address)
            if fetched_account is not None:
                added = ACCOUNT_BYTES + len(fetched_account.code)
                if size and size + added > bytes_max:
                    yield FetchedState(accounts, slots)
                    accounts = {}
                    slots = {}
                    size = 0
                accounts[address] = fetched_account
                size += added
            for slot, value in self.slots.get(address, {}).items():
                if size and size + SLOT_BYTES > bytes_max:
                    yield FetchedState(accounts, slots)
                    accounts = {}
                    slots = {}
                    size = 0
                slots.setdefault(address, {})[slot] = value
                size += SLOT_BYTES
        if size:
            yield FetchedState(accounts, slots)


ACCOUNT_BYTES, SLOT_BYTES = 64, 70  # approximate encoded sizes in the deposit


def with_fetched_state(state: WorldState, fetched: FetchedState) -> WorldState:
    """Return a forked chain's state with `fetched` added. Values that are already present do not change."""
    accounts: dict[str, Account | None] = {}
    for address, fetched_account in fetched.accounts.items():
        if state.stored_account(address) is None:
            accounts[hashed_address(address)] = fetched_account.to_account(address)
    for address, values in fetched.slots.items():
        key = hashed_address(address)
        account = accounts.get(key) or state.stored_account(address)
        if account is None or not state.has_slot(account, PARTIAL_STORAGE_KEY):
            continue  # the account has not been fetched, or its storage is complete
        fresh: dict[str, trie.Value | None] = {
            _slot_key(slot): int.from_bytes(value, "big") or ZERO_LEAF
            for slot, value in values.items()
            if not state.has_slot(account, _slot_key(slot))
        }
        accounts[key] = account.with_storage(trie.update(account.storage, fresh, state.load))
    return state.with_accounts({key: account or ABSENT_ACCOUNT for key, account in accounts.items()})


def is_import_deposit(transaction: Transaction) -> bool:
    """Return whether a transaction is a deposit that imports fetched state. Meaningful only on a forked chain."""
    return transaction.is_deposit and transaction.sender == FORK_ADDRESS


def encode_import_deposit(fetched: FetchedState, salt: bytes) -> bytes:
    """Encode the deposit that imports `fetched`; `salt` makes its hash unique. It runs no code and uses no gas."""
    data = msgspec.msgpack.encode(fetched)
    gas = max(intrinsic_and_floor_gas(data, False, (), 0))
    return encode_deposit(
        source_hash=keccak256(salt + data),
        sender=FORK_ADDRESS,
        to=FORK_ADDRESS,
        mint=0,
        value=0,
        gas_limit=gas,
        data=data,
    )


def decode_import_deposit(transaction: Transaction) -> FetchedState:
    """Decode the fetched state that an import deposit carries. Raises InvalidTransaction."""
    try:
        fetched = msgspec.msgpack.decode(transaction.data, type=FetchedState)
    except msgspec.DecodeError as error:
        raise InvalidTransaction(f"invalid fork state import: {error}") from error
    slots = [entry for values in fetched.slots.values() for entry in values.items()]
    sizes_fit = (
        all(len(address) == 20 for address in (*fetched.accounts, *fetched.slots))
        and all(
            len(fetched_account.balance) <= 32 and 0 <= fetched_account.nonce < 1 << 64
            for fetched_account in fetched.accounts.values()
        )
        and all(len(slot) == 32 and len(value) <= 32 for slot, value in slots)
    )
    if not sizes_fit:
        raise InvalidTransaction("invalid fork state import: an address, value or slot has the wrong length")
    return fetched


def _slot_key(slot: bytes) -> str:
    return hashed_slot(int.from_bytes(slot, "big"))
