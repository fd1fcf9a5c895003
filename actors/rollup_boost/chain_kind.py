"""Whether rollup-boost serves a development chain. It has no genesis, so it asks its fallback EL."""

from contextlib import suppress

from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected


class ChainKind:
    """The setting `rewindable` if it is given, and otherwise the fallback EL's last response."""

    def __init__(self, configured: bool | None, fallback_el: RpcClient) -> None:
        self.is_dev_chain = bool(configured)
        self._fallback_el = fallback_el
        self._is_configured = configured is not None
        self._is_known = self._is_configured

    async def resolve(self) -> bool:
        """Return `is_dev_chain`, after asking the fallback EL unless it has already responded."""
        if not self._is_known:
            with suppress(RpcNoResponse):  # the next call asks again
                self.is_dev_chain = await self._ask()
                self._is_known = True
        return self.is_dev_chain

    def invalidate(self) -> None:
        """Make `resolve` ask again, because a restarted fallback EL may have another genesis."""
        self._is_known = self._is_configured

    async def _ask(self) -> bool:
        try:
            status = await self._fallback_el.call("flashblocks_status")
        except RpcRejected:  # op-geth or op-reth
            return False
        return isinstance(status, dict) and status.get("dev_chain") is True
