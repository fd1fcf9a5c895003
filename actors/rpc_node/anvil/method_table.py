"""The table of test methods that a node serves: its handlers, their aliases, and a rejection for every other one."""

from collections.abc import Mapping
from typing import Any, NoReturn

from flashblocks.actors.links.jsonrpc.operator_methods import Operators
from flashblocks.actors.links.jsonrpc.server import Method
from flashblocks.rpc_node.unsupported_methods import ALIASES, NOT_REWINDABLE, REJECTIONS
from flashblocks.wire.jsonrpc import SERVER_ERROR, RpcError


def with_aliases(methods: Mapping[str, Method]) -> dict[str, Method]:
    """Return the handlers under their own names and under the other names that anvil accepts."""
    return {**methods, **{alias: methods[name] for alias, name in ALIASES.items() if name in methods}}


def by_caller(
    operators: Operators, for_operators: Mapping[str, Method], for_others: Mapping[str, Method]
) -> dict[str, Method]:
    """Return handlers that call the method of that name in one table or the other."""

    def choosing(name: str) -> Method:
        async def call(*params: Any) -> Any:
            return await (for_operators if operators.include_caller() else for_others)[name](*params)

        return call

    return {name: choosing(name) for name in for_operators}


def snapshot_rejections() -> dict[str, Method]:
    """Return the snapshot and reset methods of a chain that is not a development chain."""

    async def reject(*_: Any) -> NoReturn:
        raise RpcError(SERVER_ERROR, NOT_REWINDABLE)

    return with_aliases(dict.fromkeys(("evm_snapshot", "evm_revert", "anvil_reset"), reject))


def rejecting_methods() -> dict[str, Method]:
    """Return handlers that say why a method is not available, to be overridden by those that are."""

    def rejecting(name: str, reason: str) -> Method:
        async def reject(*_: Any) -> NoReturn:
            raise RpcError(SERVER_ERROR, f"{name}: {reason}")

        return reject

    return {name: rejecting(name, reason) for name, reason in REJECTIONS.items()}
