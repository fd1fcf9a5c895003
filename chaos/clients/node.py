"""A JSON-RPC client for a URL that a user gave, which may contain a provider's key."""

from __future__ import annotations

from typing import Any

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected
from flashblocks.fork.failures import redact_secrets


class NodeClient(RpcClient):
    """A client whose errors name only the scheme, host and port of its URL."""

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
