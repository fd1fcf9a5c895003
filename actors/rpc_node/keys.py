"""Signing with unlocked accounts, for tools that ask the node to sign: the ten public development accounts."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import Any, Literal

import orjson

from flashblocks.actors.execution.time_slicing import StepRunner, as_single_step
from flashblocks.actors.links.jsonrpc.operator_methods import Operators
from flashblocks.actors.links.jsonrpc.parsing import encode_bounded
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.actors.rpc_node.sender import RpcSender
from flashblocks.actors.rpc_node.transaction_filler import (
    FilledTransaction,
    TransactionFiller,
    unmined_transaction_json,
)
from flashblocks.execution.accounts import TEST_ACCOUNTS, FundedAccount
from flashblocks.execution.primitives.message_digests import text_digest, typed_data_digest
from flashblocks.execution.primitives.signing import sign_digest, sign_transaction
from flashblocks.execution.rpc.arguments import parse_address
from flashblocks.execution.state.world import WorldState
from flashblocks.wire.forwarded_for import is_loopback
from flashblocks.wire.hexadecimal import WireError, data, to_bytes
from flashblocks.wire.jsonrpc import INVALID_PARAMS, RpcError

MESSAGE_BYTES_MAX = 256 * 1024
"""Maximum JSON size of a message or typed data to sign."""


UnlockAccounts = Literal["loopback", "operators", "always", "never"]


def unlocked_accounts(host: str, genesis: WorldState, when: UnlockAccounts = "loopback") -> tuple[FundedAccount, ...]:
    """Return the test accounts that the genesis funds; by default none unless the node listens only on loopback."""
    if when == "never" or (when == "loopback" and not is_loopback(host)):
        return ()
    return tuple(one for one in TEST_ACCOUNTS if genesis.balance(one.address) and not genesis.code(one.address))


class RpcKeys:
    """The signing methods. Signed transactions are sent like any other. `run` hashes messages off the event loop.

    With `operators`, only they see the accounts.
    """

    def __init__(
        self,
        accounts: Sequence[FundedAccount],
        filler: TransactionFiller,
        sender: RpcSender,
        run: StepRunner,
        operators: Operators | None,
    ) -> None:
        self._all_keys = {account.address: account.private_key for account in accounts}
        self._operators = operators
        self._filler = filler
        self._sender = sender
        self._run = run
        self._send_lock = asyncio.Lock()
        self.has_keys = bool(accounts)

    @property
    def _keys(self) -> dict[bytes, bytes]:
        return self._all_keys if self._operators is None or self._operators.include_caller() else {}

    def methods(self) -> dict[str, Method]:
        """Return the RPC handlers by method name."""
        return {
            "eth_accounts": self.accounts,
            "eth_requestAccounts": self.accounts,
            "eth_sendTransaction": self.send_transaction,
            "eth_signTransaction": self.sign_transaction,
            "eth_sign": self.sign,
            "personal_sign": self.personal_sign,
            "eth_signTypedData": self.sign_typed_data,
            "eth_signTypedData_v4": self.sign_typed_data,
        }

    async def accounts(self) -> list[str]:
        """eth_accounts: return the unlocked accounts."""
        return [data(account) for account in self._keys]

    def has_key(self, account: bytes) -> bool:
        """Return whether the account is unlocked."""
        return account in self._keys

    async def fill(self, transaction: Any) -> FilledTransaction:
        """Fill in a transaction's missing fields. The first account is the default sender."""
        return await self._filler.fill(transaction, next(iter(self._keys), bytes(20)))

    async def send_transaction(self, transaction: Any) -> str:
        """eth_sendTransaction: fill in what is missing, sign and send."""
        return await self.send_signed(await self.fill(transaction))

    async def send_signed(self, filled: FilledTransaction) -> str:
        """Sign and send a transaction, and return its hash."""
        async with self.signing(filled) as raw:
            return await self._sender.send(data(raw))

    @asynccontextmanager
    async def signing(self, filled: FilledTransaction) -> AsyncIterator[bytes]:
        """Yield the signed transaction for the context to send. Concurrent calls wait, to get different nonces."""
        async with self._send_lock:
            yield await self._sign_filled(filled)

    async def sign_transaction(self, transaction: Any) -> dict[str, Any]:
        """eth_signTransaction: fill in missing fields and sign, without sending."""
        filled = await self.fill(transaction)
        raw = await self._sign_filled(filled)
        return {"raw": data(raw), "tx": unmined_transaction_json(raw, filled.sender)}

    async def _sign_filled(self, filled: FilledTransaction) -> bytes:
        key = self._private_key(filled.sender)
        return sign_transaction(key, nonce=await self._filler.resolve_nonce(filled), **filled.fields)

    async def sign(self, account: Any, message: Any) -> str:
        """eth_sign: sign a message with the EIP-191 prefix."""
        return await self._sign_message(account, message, lambda: text_digest(to_bytes(message, None, "message")))

    async def personal_sign(self, message: Any, account: Any) -> str:
        """personal_sign: `eth_sign` with the parameters swapped."""
        return await self.sign(account, message)

    async def sign_typed_data(self, account: Any, typed: Any) -> str:
        """eth_signTypedData and eth_signTypedData_v4: sign EIP-712 data, given as an object or a JSON string."""

        def digest() -> bytes:
            try:
                return typed_data_digest(orjson.loads(typed) if isinstance(typed, str) else typed)
            except orjson.JSONDecodeError:
                raise WireError("typed data: not JSON") from None

        return await self._sign_message(account, typed, digest)

    async def _sign_message(self, account: Any, message: Any, digest: Callable[[], bytes]) -> str:
        key = self._private_key(parse_address(account))
        encode_bounded(message, "message", MESSAGE_BYTES_MAX)
        r, s, parity = sign_digest(await self._run(as_single_step(digest)), key)
        return data(r.to_bytes(32, "big") + s.to_bytes(32, "big") + bytes((27 + parity,)))

    def _private_key(self, account: bytes) -> bytes:
        key = self._keys.get(account)
        if key is None:
            raise RpcError(INVALID_PARAMS, f"No Signer available: this node has no key for {data(account)}")
        return key
