"""Negotiates the protocol version of an internal WebSocket link through its subprotocol.

The client offers one subprotocol per version that it speaks, and the server selects the highest that it speaks too. If
there is none, the server responds with HTTP 426 and lists its own, so that both ends can name both versions.
"""

import logging

from flashblocks.wire.protocol import IncompatibleProtocol, Subprotocols

SUBPROTOCOL_HEADER = "Sec-WebSocket-Protocol"
UPGRADE_REQUIRED = 426


class RejectionLog:
    """Logs why the server at *url* rejects a client's versions: once, although the client keeps retrying."""

    def __init__(self, url: str, subprotocols: Subprotocols) -> None:
        self._url = url
        self._subprotocols = subprotocols
        self._logged = ""

    def on_response(self, status: int, header: str) -> None:
        """Handle a response to the handshake, with its `SUBPROTOCOL_HEADER`."""
        theirs = self._subprotocols.versions_in(header) if status == UPGRADE_REQUIRED else None
        message = "" if theirs is None else str(IncompatibleProtocol(theirs, self._url, self._subprotocols.versions))
        if message not in ("", self._logged):
            logging.getLogger(__name__).error(message)
        self._logged = message
