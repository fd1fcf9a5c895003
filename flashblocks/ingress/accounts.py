"""Cache of sender accounts: fetched from an execution client, then updated from the flashblock stream."""

import math
from collections import deque
from dataclasses import dataclass
from itertools import islice

from flashblocks.ingress.validation import AccountState
from flashblocks.wire.bounded_dict import BoundedDict

ACCOUNTS_MAX = 50_000
CACHE_AGE_S_MAX = 10.0  # refetch from an execution client after this long, even if the stream updated the entry


@dataclass(slots=True)
class _Cached:
    account: AccountState
    fetched_at: float
    streamed_nonce: int


class AccountCache:
    """Nonce and balance of recently seen accounts. Flashblocks update an entry; a fetch replaces it.

    The balances of the stream's newest `streamed_blocks` consecutive blocks take precedence over those fetched
    at an older block.
    """

    def __init__(self, streamed_blocks: int = 1) -> None:
        self._cached = BoundedDict[bytes, _Cached](ACCOUNTS_MAX)
        self._streamed = deque[dict[bytes, int]](maxlen=streamed_blocks)  # balances by block, newest first
        self._open_number = -1

    def get(self, address: bytes, now: float) -> AccountState | None:
        """Return the cached account state, or None if it is missing or expired and must be fetched."""
        cached = self._cached.get(address)
        return None if cached is None or now - cached.fetched_at > CACHE_AGE_S_MAX else cached.account

    def update(self, address: bytes, account: AccountState, now: float, number: int = -1) -> AccountState:
        """Cache the account state fetched at an execution client's latest block `number`, and return the merged state.

        A balance from the stream takes precedence if it is newer, and a nonce if it is higher.
        """
        streamed_nonce = self._cached[address].streamed_nonce if address in self._cached else 0
        newer = islice(self._streamed, max(0, self._open_number - number))
        balance = next((each[address] for each in newer if address in each), account.balance)
        merged = AccountState(max(account.nonce, streamed_nonce), balance)
        self._cached[address] = _Cached(merged, now, streamed_nonce)
        self._cached.move_to_end(address)
        return merged

    def on_flashblock(self, number: int, balances: dict[bytes, int]) -> None:
        """Apply the balances in a flashblock of block `number`, which cover every account the block touched so far."""
        if number < self._open_number:
            return
        if number != self._open_number:
            if number > self._open_number + 1:
                self._streamed.clear()
            self._open_number = number
            self._streamed.appendleft({})
        self._streamed[0].update(balances)
        for address, balance in balances.items():
            if (cached := self._cached.get(address)) is not None:
                cached.account = AccountState(cached.account.nonce, balance)

    def on_included(self, address: bytes, nonce: int) -> None:
        """Advance the cached nonce of `address` past a transaction that a flashblock included."""
        if (cached := self._cached.get(address)) is not None:
            cached.streamed_nonce = max(nonce + 1, cached.streamed_nonce)
            cached.account = AccountState(max(nonce + 1, cached.account.nonce), cached.account.balance)

    def on_nonce_raised(self, address: bytes, nonce: int) -> None:
        """Record the nonce that a state edit has set, also for an account that has yet to be fetched."""
        if address not in self._cached:
            self.update(address, AccountState(nonce, 0), -math.inf)
        self.on_included(address, nonce - 1)
