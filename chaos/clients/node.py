"""How the load and the observers reach a node: without showing a provider's key, and without changing its chain."""

from http import HTTPStatus
from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.wire.urls import redact_secrets

PROBE_S_MAX = 2.0


def public_url(url: str) -> str:
    """Return the public endpoint of one of our rpc-nodes, which is where an observer must read.

    At `url` itself, a read of the head waits for the seal of a block from which any program at the same address has a
    receipt. A development chain seals that block at once.
    """
    return f"{url}/public"


async def find_public_url(url: str) -> str:
    """Return `public_url`, or `url` for a node that has none, such as an upstream execution client."""
    client = RpcClient(public_url(url), timeout_s=PROBE_S_MAX)
    try:
        await client.call("eth_chainId")
    except RpcRejected as error:
        if error.code in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            return url
    except RpcNoResponse:
        pass  # it may be restarting
    finally:
        await client.close()
    return client.url


async def call_if_served(rpc: RpcClient, method: str, *params: Any) -> Any:
    """Return the result of a method that only our rpc-node has, or None from another node. Raises RpcNoResponse."""
    try:
        return await rpc.call(method, *params)
    except RpcRejected:
        return None


async def read_status(rpc: RpcClient) -> dict[str, Any]:
    """Return our rpc-node's status, or nothing from another node. Raises RpcNoResponse."""
    return await call_if_served(rpc, "flashblocks_status") or {}


class NodeClient(RpcClient):
    """A client whose errors name only the scheme, host and port of its URL, which may contain a provider's key."""

    def __init__(self, url: str, **options: Any) -> None:
        super().__init__(url, is_internal=False, **options)

    async def call(
        self, method: str, *params: Any, timeout_s: float | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        """Call `method` and return its result; raise RpcRejected or RpcNoResponse on failure."""
        try:
            return await super().call(method, *params, timeout_s=timeout_s, headers=headers)
        except RpcRejected as error:
            raise RpcRejected(error.code, redact_secrets(error.message, [self.url])) from None
        except RpcNoResponse as error:
            raise type(error)(redact_secrets(str(error), [self.url])) from None
