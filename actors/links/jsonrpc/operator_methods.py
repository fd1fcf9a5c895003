"""Access control for operator methods on a JSON-RPC port that also serves other clients.

Every method in `OPERATOR_NAMESPACES` is restricted unless it is listed in `READ_ONLY_METHODS`. A newly added method
therefore requires a token from remote callers by default.
"""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from functools import partial, wraps
from typing import Any

from flashblocks.actors.links.jsonrpc.caller import CALLER, Caller
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.wire.forwarded_for import EXCLUDED_PREFIX, AddressAllowlist
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError
from flashblocks.wire.jwt import TokenError, check_token
from flashblocks.wire.keys import Secret
from flashblocks.wire.open_reads import READ_ONLY_METHODS

FOR_OPERATORS = "is for operators"
OPERATOR_NAMESPACES = ("admin_", "conductor_", "debug_", "flashblocks_", "miner_")


def excluded(addresses: Iterable[str]) -> list[str]:
    """Return the entries for `operator_addresses` with which `addresses` always need a token."""
    return [EXCLUDED_PREFIX + address for address in addresses]


class Operators:
    """Decides who is an operator: a holder of the JWT secret, a local program, or a caller from `addresses`.

    An entry such as `!127.0.0.1` overrides the last two. It is for a reverse proxy, whose requests are anybody's.
    """

    def __init__(self, secret: Secret | None, addresses: Iterable[str]) -> None:
        entries = tuple(addresses)
        self._secret = secret
        self._allowed = AddressAllowlist(each for each in entries if not each.startswith(EXCLUDED_PREFIX))
        self._excluded = AddressAllowlist(each[1:] for each in entries if each.startswith(EXCLUDED_PREFIX))

    def rejection(self, caller: Caller) -> str | None:
        """Return the reason why `caller` is not an operator, or None if it is one."""
        is_allowed = caller.is_local or (caller.address in self._allowed and not caller.is_foreign_origin)
        if is_allowed and caller.address not in self._excluded:
            return None
        if self._secret is None:
            who = "from a web page" if caller.is_foreign_origin else f"from {caller.address}"
            return f"calls {who} are not allowed"
        reason = _token_rejection(self._secret, caller)
        return f"{reason}; {caller.address} is a trusted proxy" if reason and is_allowed else reason

    def include_caller(self) -> bool:
        """Return whether the caller of the running method is an operator."""
        return self.rejection(CALLER.get()) is None


def guard_operator_methods(
    methods: Mapping[str, Method], secret: Secret | None, operator_addresses: Iterable[str]
) -> dict[str, Method]:
    """Return `methods` with the state-changing operator methods wrapped by `restrict_to_operators`."""
    commands = {
        name: each
        for name, each in methods.items()
        if name.startswith(OPERATOR_NAMESPACES) and name not in READ_ONLY_METHODS
    }
    return {**methods, **restrict_to_operators(commands, secret, operator_addresses)}


def restrict_to_operators(
    methods: Mapping[str, Method], secret: Secret | None, operator_addresses: Iterable[str]
) -> dict[str, Method]:
    """Restrict `methods` to the callers that `Operators` accepts."""
    operators = Operators(secret, operator_addresses)
    return {name: _wrap_check(operators.rejection, name, method) for name, method in methods.items()}


def require_token(secret: Secret | None, methods: Mapping[str, Method]) -> dict[str, Method]:
    """Wrap `methods` to require a fresh JWT signed with `secret`; return no methods if there is no secret."""
    if secret is None:
        return {}
    return {name: _wrap_check(partial(_token_rejection, secret), name, method) for name, method in methods.items()}


def _token_rejection(secret: Secret, caller: Caller) -> str | None:
    try:
        check_token(secret, caller.authorization, time.time())
    except TokenError as error:
        return str(error)
    return None


def _wrap_check(rejection: Callable[[Caller], str | None], name: str, method: Method) -> Method:
    @wraps(method)
    async def call(*params: Any) -> Any:
        if (reason := rejection(CALLER.get())) is not None:
            raise RpcError(SERVER_ERROR, f"{name} {FOR_OPERATORS}: {reason}")
        return await method(*params)

    return call


class DropMethods(ABC):
    """The three admin methods for dropping pending transactions, offered by every component that queues them.

    The method names are those of Base's node and reth.
    """

    def methods(self) -> dict[str, Method]:
        """Return the handlers by RPC method name. Serve them only behind a token check."""
        return {
            "admin_dropTransaction": self.drop_transaction,
            "admin_dropSenderTransactions": self.drop_sender_transactions,
            "admin_clearTxpool": self.clear,
        }

    @abstractmethod
    async def drop_transaction(self, tx_hash: str) -> bool:
        """Drop one transaction, and return whether it was pending."""

    @abstractmethod
    async def drop_sender_transactions(self, account: str) -> list[str]:
        """Drop all pending transactions of one sender, and return their hashes."""

    @abstractmethod
    async def clear(self) -> int:
        """Drop all pending transactions, and return their number."""
