"""One request to several JSON-RPC servers at once, any of which may be down or may reject it."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Protocol

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected


class _HasUrl(Protocol):
    url: str


async def ask_all[Client: _HasUrl, T](
    clients: Iterable[Client], ask: Callable[[Client], Awaitable[T]]
) -> dict[str, T | RpcRejected | RpcNoResponse]:
    """Run `ask` for all clients at once, and return each one's result or failure by URL."""

    async def outcome(client: Client) -> tuple[str, T | RpcRejected | RpcNoResponse]:
        try:
            return client.url, await ask(client)
        except (RpcRejected, RpcNoResponse) as error:
            return client.url, error

    return dict(await asyncio.gather(*map(outcome, clients)))


async def call_all(clients: Iterable[RpcClient], method: str, *params: Any) -> dict[str, Any]:
    """Call all clients at once, and return the results that are not null by URL."""
    outcomes = await ask_all(clients, lambda client: client.call(method, *params))
    return {url: each for url, each in outcomes.items() if not isinstance(each, RpcRejected | RpcNoResponse | None)}
