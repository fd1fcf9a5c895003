"""When the running request reached this host. The kernel receives it even while this process hangs."""

import socket
import struct
import time

from flashblocks.actors.links.jsonrpc.abandoned_reads import REQUEST
from flashblocks.tracing.delays import Arrival

QUEUED_S_MIN = 0.03  # the kernel counts in ticks of up to 10 ms
_TCP_INFO = struct.Struct("52xI")  # tcpi_last_data_recv of Linux's `struct tcp_info`, in milliseconds


def request_arrival() -> Arrival:
    """Return the arrival of the running request, or now outside one.

    The kernel keeps one time per connection, so WebSocket messages that were queued together get that of the last.
    """
    now = time.time()
    request = REQUEST.get()
    if request is None:
        return Arrival(now, now)
    try:
        connection = request.transport and request.transport.get_extra_info("socket")
        info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size) if connection else b""
    except OSError:  # the client has left
        info = b""
    received_at = now - _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\0"))[0] / 1000
    return Arrival(received_at if request.read_at - received_at >= QUEUED_S_MIN else request.read_at, request.read_at)
