"""Resource limits of JSON-RPC ports that serve untrusted clients.

A component with such a port inherits `ServerLimits` in its settings, so that the limits become its options.
"""

import msgspec


class ServerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of one JSON-RPC port, enforced by `RpcServer`."""

    connections_max: int = 4096
    connections_per_ip_max: int = 1024
    """Of one address; who comes through a trusted proxy counts under the proxy's."""
    idle_s_max: float = 30.0
    """Until a connection's first request is whole, and between two of them."""
    request_size_bytes_max: int = 32 * 1024 * 1024
    request_values_max: int = 200_000
    """Of its JSON, counted before it is read: a megabyte of empty objects would take 40 and a fifth of a second."""
    arriving_bytes_max: int = 256 * 1024 * 1024
    """Of requests that are not answered yet or not even whole, all together; who has most of them loses the largest."""
    request_s_max: float = 30.0
    """For a request's body to arrive."""
    batch_calls_max: int = 1_000
    batch_s_max: float = 30.0
    """What a batch has not begun by then is refused with -32002, as geth does."""
    answer_size_bytes_max: int = 25_000_000
    """Of a call or a whole batch; what would go beyond it is refused with -32003, as geth does."""
    answer_s_max: float = 30.0
    """For a client to read its answer; after that the connection is cut."""
    unread_bytes_max: int = 256 * 1024 * 1024
    """Of answers that clients have not read yet, all together; who has most of them is cut off from the largest."""
    calls_at_once_max: int = 64
    """Of one WebSocket; the next is read when one is answered."""
    session_unread_bytes_max: int = 32 * 1024 * 1024
    """Of one WebSocket: answers and notifications. A client that reads too slowly is closed with 1013."""


class CallLimits(ServerLimits, frozen=True, kw_only=True):
    """Additional limits for a port where untrusted clients can run the EVM through calls and traces."""

    call_gas_max: int = 50_000_000
    """Of eth_call and its relatives; with more they run with this much (geth: --rpc.gascap)."""
    call_s_max: float = 5.0
    """After that the execution is aborted (geth: --rpc.evmtimeout)."""
    trace_s_max: float = 10.0
    """Of a debug_trace… with all that its block ran before; callers may ask for less (`timeout`)."""
