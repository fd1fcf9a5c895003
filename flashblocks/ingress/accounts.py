"""Cache of sender accounts: fetched from an execution client, then updated from the flashblock stream."""

import math
from collections import OrderedDict, deque
from itertools import islice

from flashblocks.ingress.validation import AccountState

ACCOUNTS_MAX = 50_000
CACHE_AGE_S_MAX = 10.0  # refetch from an execution client after this long, even if the stream updated the entry


class AccountCache:
    """Nonce and balance of recently seen accounts. Flashblocks update an entry; a fetch replaces it.

    The balances of the stream's newest `streamed_blocks` consecutive blocks take precedence over those fetched
    at an older block.
    """

    def __init__(
        self, accounts_max: int = ACCOUNTS_MAX, age_s_max: float = CACHE_AGE_S_MAX, streamed_blocks: int = 1
    ) -> None:
        self._accounts_max = accounts_max
        self._age_s_max = age_s_max
        self._cached: OrderedDict[bytes, tuple[AccountState, float]] = OrderedDict()
        self._streamed_nonces: dict[bytes, int] = {}  # of cached accounts only
        self._streamed = deque[dict[bytes, int]](maxlen=streamed_blocks)  # balances by block, newest first
        self._open_number = -1

    def get(self, address: bytes, now: float) -> AccountState | None:
        """Return the cached account state, or None if it is missing or expired and must be fetched."""
        cached = self._cached.get(address)
        if cached is None or now - cached[1] > self._age_s_max:
            return None
        return cached[0]

    def update(self, address: bytes, account: AccountState, now: float, number: int = -1) -> AccountState:
        """Cache the account state fetched at an execution client's latest block `number`, and return the merged state.

        A balance from the stream takes precedence if it is newer, and a nonce if it is higher.
        """
        nonce = max(account.nonce, self._streamed_nonces.get(address, 0))
        newer = islice(self._streamed, max(0, self._open_number - number))
        balance = next((each[address] for each in newer if address in each), account.balance)
        merged = AccountState(nonce, balance)
        self._cached[address] = (merged, now)
        self._cached.move_to_end(address)
        if len(self._cached) > self._accounts_max:
            self._streamed_nonces.pop(self._cached.popitem(last=False)[0], None)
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
            cached = self._cached.get(address)
            if cached is not None:
                self._cached[address] = (AccountState(cached[0].nonce, balance), cached[1])

    def on_included(self, address: bytes, nonce: int) -> None:
        """Advance the cached nonce of `address` past a transaction that a flashblock included."""
        cached = self._cached.get(address)
        if cached is not None:
            self._streamed_nonces[address] = max(nonce + 1, self._streamed_nonces.get(address, 0))
            self._cached[address] = (AccountState(max(nonce + 1, cached[0].nonce), cached[0].balance), cached[1])

    def on_nonce_raised(self, address: bytes, nonce: int) -> None:
        """Record the nonce that a state edit has set, also for an account that has yet to be fetched."""
        if address not in self._cached:
            self.update(address, AccountState(nonce, 0), -math.inf)
        self.on_included(address, nonce - 1)

    def __len__(self) -> int:
        return len(self._cached)
