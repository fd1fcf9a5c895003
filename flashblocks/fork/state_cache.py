"""The in-memory cache of fetched fork state, used for reads and to discover which state a transaction needs."""

from collections.abc import Iterable
from typing import Final

from flashblocks.execution.errors import StateNotFetched
from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.execution.state.world import Account
from flashblocks.fork.requests import StateKey
from flashblocks.wire.bounded_dict import BoundedDict

ACCOUNTS_MAX: Final = 100_000
SLOTS_MAX: Final = 1_000_000


class ForkStateCache:
    """Fetched accounts and slots in memory, evicted oldest first. Other threads may read concurrently."""

    def __init__(self) -> None:
        self._accounts = BoundedDict[bytes, tuple[FetchedAccount, Account | None]](ACCOUNTS_MAX)
        self._slots = BoundedDict[StateKey, bytes](SLOTS_MAX)

    def __contains__(self, key: StateKey) -> bool:
        return key.address in self._accounts if key.slot is None else key in self._slots

    def add(self, parts: FetchedState) -> None:
        """Add fetched state to the cache."""
        for address, read in parts.accounts.items():
            self._accounts[address] = read, read.to_account(address)
        for address, values in parts.slots.items():
            for slot, value in values.items():
                self._slots[StateKey(address, int.from_bytes(slot, "big"))] = value

    def parts(self, keys: Iterable[StateKey]) -> FetchedState:
        """Return the cached values of these keys, omitting unknown ones."""
        accounts: dict[bytes, FetchedAccount] = {}
        slots: dict[bytes, dict[bytes, bytes]] = {}
        for key in keys:
            if key.slot is None:
                if key.address in self._accounts:
                    accounts[key.address] = self._accounts[key.address][0]
            elif key in self._slots:
                slots.setdefault(key.address, {})[key.slot.to_bytes(32, "big")] = self._slots[key]
        return FetchedState(accounts, slots)

    def account(self, address: bytes) -> Account | None:
        """Return the cached account, or None if it does not exist. Raises StateNotFetched."""
        found = self._accounts.get(address)
        if found is None:
            raise StateNotFetched(address)
        return found[1]

    def slot(self, address: bytes, slot: int) -> int:
        """Return the cached storage value. Raises StateNotFetched."""
        found = self._slots.get(StateKey(address, slot))
        if found is None:
            raise StateNotFetched(address, slot)
        return int.from_bytes(found, "big")


OPTIMISTIC_SLOT_VALUE: Final = 1 << 96
"""A guess large enough to pass balance and allowance checks, so that the state behind them is discovered too."""


class AccessRecorder:
    """A `ForkStateSource` that records which keys an execution touches.

    An unknown account reads as absent and an unknown slot as `guess`, so the execution continues and discovers most of
    its keys in one run. Its result is valid only if `missing` is empty.
    """

    def __init__(self, cache: ForkStateCache, guess: int = 0) -> None:
        self._cache = cache
        self._guess = guess
        self.used: dict[StateKey, None] = {}
        self.missing: dict[StateKey, None] = {}

    def account(self, address: bytes) -> Account | None:
        """Record the access and return the account, or None if it is absent or not cached."""
        self.used[StateKey(address)] = None
        try:
            return self._cache.account(address)
        except StateNotFetched:
            self.missing[StateKey(address)] = None
            return None

    def slot(self, address: bytes, slot: int) -> int:
        """Record the access and return the slot's value, or the guess if it is not cached."""
        self.used[StateKey(address, slot)] = None
        try:
            return self._cache.slot(address, slot)
        except StateNotFetched:
            self.missing[StateKey(address, slot)] = None
            return self._guess

    def missing_slots(self) -> list[StateKey]:
        """Return only the missing slots. A guessed value used as an address leads to irrelevant accounts."""
        return [key for key in self.missing if key.slot is not None]
