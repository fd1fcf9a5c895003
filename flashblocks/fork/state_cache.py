"""What a process knows of the forked block beyond what its chain has: for looking, and to find out what is needed."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable
from typing import Final

from flashblocks.execution.errors import StateNotFetched
from flashblocks.execution.state.fork_import import FetchedAccount, FetchedState
from flashblocks.execution.state.world import Account
from flashblocks.fork.requests import StateKey

ACCOUNTS_MAX: Final = 100_000
SLOTS_MAX: Final = 1_000_000


class ForkStateCache:
    """Parts in memory; the oldest go first. Other threads may read meanwhile."""

    def __init__(self) -> None:
        self._accounts = OrderedDict[bytes, tuple[FetchedAccount, Account | None]]()
        self._slots = OrderedDict[StateKey, bytes]()

    def __contains__(self, key: StateKey) -> bool:
        return key.address in self._accounts if key.slot is None else key in self._slots

    def add(self, parts: FetchedState) -> None:
        """Take in what was read."""
        for address, read in parts.accounts.items():
            self._accounts[address] = read, read.to_account(address)
        for address, values in parts.slots.items():
            for slot, value in values.items():
                self._slots[StateKey(address, int.from_bytes(slot, "big"))] = value
        while len(self._accounts) > ACCOUNTS_MAX:
            self._accounts.popitem(last=False)
        while len(self._slots) > SLOTS_MAX:
            self._slots.popitem(last=False)

    def parts(self, keys: Iterable[StateKey]) -> FetchedState:
        """These, as far as they are known."""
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
        """As `Behind` has it."""
        found = self._accounts.get(address)
        if found is None:
            raise StateNotFetched(address)
        return found[1]

    def slot(self, address: bytes, slot: int) -> int:
        """As `Behind` has it."""
        found = self._slots.get(StateKey(address, slot))
        if found is None:
            raise StateNotFetched(address, slot)
        return int.from_bytes(found, "big")


OPTIMISTIC_SLOT_VALUE: Final = 1 << 96
"""A guess with which a balance, or an allowance, is enough: what comes after that check is found as well."""


class AccessRecorder:
    """`Behind` for an execution that only finds out what it touches.

    What is unknown is taken for nothing, or for a `guess`, and the execution goes on: it finds most of what it needs at
    once, not one thing each time. Its result counts only when nothing was `missing`.
    """

    def __init__(self, cache: ForkStateCache, guess: int = 0) -> None:
        self._cache, self._guess = cache, guess
        self.used: dict[StateKey, None] = {}
        self.missing: dict[StateKey, None] = {}

    def account(self, address: bytes) -> Account | None:
        """The account, or nobody."""
        self.used[StateKey(address)] = None
        try:
            return self._cache.account(address)
        except StateNotFetched:
            self.missing[StateKey(address)] = None
            return None

    def slot(self, address: bytes, slot: int) -> int:
        """The word, or zero."""
        self.used[StateKey(address, slot)] = None
        try:
            return self._cache.slot(address, slot)
        except StateNotFetched:
            self.missing[StateKey(address, slot)] = None
            return self._guess

    def missing_slots(self) -> list[StateKey]:
        """Missing slots alone: a guess in the place of an address leads to accounts that nobody means."""
        return [key for key in self.missing if key.slot is not None]
