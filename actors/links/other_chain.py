"""The log of a client whose server turns out to belong to another chain."""

import logging

from flashblocks.wire.chain_identity import ChainIdentity

_log = logging.getLogger(__name__)


class OtherChainLog:
    """Logs that the server at `url` belongs to another chain: once, although the client keeps retrying."""

    def __init__(self, url: str) -> None:
        self._url = url
        self._logged: ChainIdentity | None = None

    def report(self, other: ChainIdentity) -> str:
        """Log the server's chain unless it is the last one logged, and return the message."""
        message = f"{self._url} belongs to another chain ({other}), and is not used; check that address"
        if other != self._logged:
            self._logged = other
            _log.error(message)
        return message
