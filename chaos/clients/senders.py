"""Funded accounts that sign load transactions, each tracking its own nonce."""

import heapq
from collections.abc import Sequence
from typing import NamedTuple

from flashblocks.actors.cluster.endpoints import AccountEntry
from flashblocks.execution.primitives.signing import sign_transaction

MAX_FEE_WEI = 10**10
TIP_WEI = 10**6
TRANSFER_GAS = 21_000


class Fees(NamedTuple):
    """The fee cap and the tip of every transaction, in wei per gas."""

    max_fee_wei: int
    tip_wei: int


LOCAL_FEES = Fees(MAX_FEE_WEI, TIP_WEI)


class Sender:
    """A signing account. `nonce` is the next new nonce; released nonces are used first."""

    def __init__(self, chain_id: int, address: str, private_key: str, fees: Fees = LOCAL_FEES) -> None:
        self.address = address
        self.nonce = 0
        self.generation = 0
        """How often nonces were used again. It is added to the gas limit, so that no discarded hash is sent again."""
        self._released_nonces: list[int] = []
        self._chain_id = chain_id
        self._fees = fees
        self._private_key = bytes.fromhex(private_key.removeprefix("0x"))

    def sign(
        self, *, to: bytes | None, value: int = 0, data: bytes = b"", gas_limit: int = TRANSFER_GAS
    ) -> tuple[bytes, int]:
        """Sign an EIP-1559 transaction and return its raw bytes and the nonce it consumed."""
        nonce = self.take_nonce()
        raw = sign_transaction(
            self._private_key,
            chain_id=self._chain_id,
            nonce=nonce,
            to=to,
            value=value,
            data=data,
            gas_limit=gas_limit + self.generation,
            max_fee_per_gas=self._fees.max_fee_wei,
            max_priority_fee_per_gas=self._fees.tip_wei,
        )
        return raw, nonce

    def release_nonce(self, nonce: int) -> None:
        """Release the nonce of a rejected transaction for reuse, so that the gap does not block later transactions."""
        heapq.heappush(self._released_nonces, nonce)

    def free_nonce(self, nonce: int) -> None:
        """Use the nonce of a dropped transaction again, for a different one."""
        self.generation += 1
        self.release_nonce(nonce)

    def restart_at(self, nonce: int) -> None:
        """Continue at `nonce`, after a rewind has dropped the account's transactions."""
        self.generation += 1
        self.nonce = nonce
        self._released_nonces.clear()

    def skip_to(self, nonce: int) -> None:
        """Use no nonce below this one any more."""
        self.nonce = max(self.nonce, nonce)
        while self._released_nonces and self._released_nonces[0] < nonce:
            heapq.heappop(self._released_nonces)

    @property
    def lowest_released_nonce(self) -> int | None:
        """The lowest nonce that was released and not used again, or None."""
        return self._released_nonces[0] if self._released_nonces else None

    def take_nonce(self) -> int:
        """Consume and return the lowest released nonce, or else a new one."""
        if self._released_nonces:
            return heapq.heappop(self._released_nonces)
        self.nonce += 1
        return self.nonce - 1


class SenderPool:
    """The accounts of a load, used round-robin."""

    def __init__(self, chain_id: int, accounts: Sequence[AccountEntry], fees: Fees = LOCAL_FEES) -> None:
        self.all = [Sender(chain_id, account.address, account.private_key, fees) for account in accounts]

    def sender_and_recipient(self, number: int) -> tuple[Sender, Sender]:
        """Return the sender and the recipient of the transaction with this sequence number."""
        return self.all[number % len(self.all)], self.all[(number + 1) % len(self.all)]
