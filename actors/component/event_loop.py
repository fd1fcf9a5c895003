"""The event loop of a component, whose servers leave some file descriptors to the rest of the process.

asyncio's own loop accepts connections until no descriptor is left for the chain store or the Raft journal. It then logs
a hundred tracebacks and sets a hundred timers for each further attempt. It has no public hook for accepting, so this
module overrides the private `_accept_connection`.
"""

import asyncio
import errno
import math
import os
import socket
from typing import Any

from flashblocks.actors.component.open_files import ADVICE, first_reserved_descriptor
from flashblocks.tracing.logs import Logger

ACCEPT_RETRY_S = 0.1
WARNING_INTERVAL_S = 60.0
OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM)


class ComponentLoop(asyncio.SelectorEventLoop):
    """An event loop that pauses a listener while the process is short of descriptors."""

    def __init__(self, log: Logger) -> None:
        super().__init__()
        self._log = log
        self._warned_at = -math.inf

    def _accept_connection(self, protocol_factory: Any, sock: socket.socket, *options: Any) -> None:
        def resume() -> None:
            if sock.fileno() >= 0:
                self.add_reader(sock.fileno(), self._accept_connection, protocol_factory, sock, *options)

        listener = _Listener(sock)
        super()._accept_connection(protocol_factory, listener, *options)  # type: ignore[misc]
        if not listener.shortage:
            return
        self.remove_reader(sock.fileno())
        self.call_later(ACCEPT_RETRY_S, resume)
        if self.time() - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = self.time()
            self._log.warning("cannot accept connections", error=listener.shortage, advice=ADVICE)


class _Listener:
    """A listening socket that records a lack of resources in `shortage`, and then reports that no client is waiting."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self.shortage = ""

    def accept(self) -> tuple[socket.socket, Any]:
        try:
            # The kernel assigns the lowest free number, so a duplicate shows which one the connection would get.
            os.close(lowest_free := os.dup(self._socket.fileno()))
            if lowest_free < first_reserved_descriptor():
                return self._socket.accept()
            self.shortage = os.strerror(errno.EMFILE)
        except OSError as error:
            if error.errno not in OUT_OF_RESOURCES:
                raise
            self.shortage = str(error.strerror)
        raise BlockingIOError
