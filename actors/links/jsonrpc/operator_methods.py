"""Methods for operators on a port that others use too: who may call them, and with what word.

What commands is known by its name: everything in the operators' namespaces that is not known to read only. So a method
that is new asks for a token from other machines until somebody decides otherwise.
"""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping
from functools import wraps
from typing import Any

from flashblocks.actors.links.jsonrpc.caller import CALLER
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.wire.forwarded_for import AddressAllowlist
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.jwt import TokenError, check_token

OPERATOR_NAMESPACES = ("admin_", "conductor_", "debug_", "flashblocks_", "miner_")
READ_ONLY_METHODS = frozenset(
    {
        "admin_conductorEnabled",
        "admin_sequencerActive",
        "conductor_active",
        "conductor_clusterMembership",
        "conductor_leader",
        "conductor_leaderOverridden",
        "conductor_leaderWithID",
        "conductor_paused",
        "conductor_sequencerHealthy",
        "conductor_stopped",
        "debug_getExecutionMode",
        "debug_getRawBlock",
        "debug_getRawHeader",
        "debug_getRawReceipts",
        "debug_getRawTransaction",
        "debug_traceBlockByHash",
        "debug_traceBlockByNumber",
        "debug_traceCall",
        "debug_traceTransaction",
        "flashblocks_deposits",
        "flashblocks_openBlock",
        "flashblocks_readiness",
        "flashblocks_status",
    }
)


def guard_operator_methods(
    methods: Mapping[str, Method], secret: bytes | None, operator_addresses: Iterable[str]
) -> dict[str, Method]:
    """The same methods; of those that command, see `for_operators`."""
    commands = {
        name: each
        for name, each in methods.items()
        if name.startswith(OPERATOR_NAMESPACES) and name not in READ_ONLY_METHODS
    }
    return {**methods, **restrict_to_operators(commands, secret, operator_addresses)}


def restrict_to_operators(
    methods: Mapping[str, Method], secret: bytes | None, operator_addresses: Iterable[str]
) -> dict[str, Method]:
    """The same methods, for this machine, for who shows a token, and for the named addresses."""
    operators = AddressAllowlist(operator_addresses)
    return {name: _wrap_operator_check(secret, operators, name, method) for name, method in methods.items()}


def _wrap_operator_check(secret: bytes | None, operators: AddressAllowlist, name: str, method: Method) -> Method:
    checked = None if secret is None else _wrap_token_check(secret, name, method)

    @wraps(method)
    async def call(*params: Any) -> Any:
        caller = CALLER.get()
        if caller.is_local or (caller.address in operators and not caller.is_foreign_origin):
            return await method(*params)
        if checked is None:
            who = "for a web page" if caller.is_foreign_origin else f"from {caller.address}"
            raise RpcError(SERVER_ERROR, f"{name} is for operators: not {who}")
        return await checked(*params)

    return call


def require_token(secret: bytes | None, methods: Mapping[str, Method]) -> dict[str, Method]:
    """The same methods, refusing callers without a fresh token of `secret`; none at all where there is no secret."""
    if secret is None:
        return {}
    return {name: _wrap_token_check(secret, name, method) for name, method in methods.items()}


def _wrap_token_check(secret: bytes, name: str, method: Method) -> Method:
    @wraps(method)
    async def call(*params: Any) -> Any:
        try:
            check_token(secret, CALLER.get().authorization, time.time())
        except TokenError as error:
            raise RpcError(SERVER_ERROR, f"{name} is for operators: {error}") from None
        return await method(*params)

    return call


class DropMethods(ABC):
    """What takes waiting transactions away because the operator says so: whoever holds any offers the same three.

    The names are those of Base's node and reth.
    """

    def methods(self) -> dict[str, Method]:
        """Name → coroutine; never for a port that asks nobody for a token."""
        return {
            "admin_dropTransaction": self.drop_transaction,
            "admin_dropSenderTransactions": self.drop_sender_transactions,
            "admin_clearTxpool": self.clear,
        }

    @abstractmethod
    async def drop_transaction(self, tx_hash: str) -> bool:
        """Whether it waited, and does no more."""

    @abstractmethod
    async def drop_sender_transactions(self, account: str) -> list[str]:
        """All of one account's: the hashes of what was dropped."""

    @abstractmethod
    async def clear(self) -> int:
        """Everything: how many were dropped."""
