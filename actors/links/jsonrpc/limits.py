"""Resource limits of JSON-RPC ports that serve untrusted clients.

A component with such a port inherits `ServerLimits` in its settings, so that the limits become its options.
"""

from typing import Annotated

import msgspec
from msgspec import Meta

from flashblocks.wire.sizes import BLOCK_JSON_BYTES_MAX, PAYLOAD_JSON_BYTES_MAX

ANSWER_SIZE_BYTES_DEFAULT = 25_000_000
BLOCK_METHOD_PREFIXES = (
    "debug_getRaw",
    "debug_traceBlock",
    "engine_getPayloadV",
    "eth_getBlockBy",
    "eth_getBlockReceipts",
    "eth_getFilter",
    "eth_getLogs",
    "eth_getTransactionReceipt",
    "eth_sendRawTransactionSync",
    "flashblocks_found",
    "flashblocks_syncBlocks",
)
"""The methods whose result may be as large as one block's JSON. Those that read several blocks limit themselves."""


class ServerLimits(msgspec.Struct, frozen=True, kw_only=True):
    """Resource limits of one JSON-RPC port, enforced by `RpcServer`."""

    connections_max: Annotated[int, Meta(description="Maximum number of open connections")] = 4096
    connections_per_ip_max: Annotated[
        int,
        Meta(
            description="Maximum number of open connections per IP address; clients behind a proxy count as "
            "the proxy's address"
        ),
    ] = 1024
    idle_s_max: Annotated[
        float,
        Meta(
            description="Seconds that a connection may be idle, before its first request or between requests; keep it "
            "above the idle timeout of a load balancer"
        ),
    ] = 120.0
    request_size_bytes_max: Annotated[int, Meta(description="Maximum size of one request, in bytes")] = (
        PAYLOAD_JSON_BYTES_MAX
    )
    # Parsing a megabyte of empty objects would take 40 MB and 0.2 s.
    request_values_max: Annotated[
        int, Meta(description="Maximum number of JSON values in one request, counted before it is parsed")
    ] = 200_000
    arriving_bytes_max: Annotated[
        int,
        Meta(
            description="Maximum total bytes of partial and unanswered requests; beyond it the largest request "
            "of the heaviest client is aborted"
        ),
    ] = 256 * 1024 * 1024
    request_s_max: Annotated[float, Meta(description="Seconds allowed for a request body to arrive")] = 30.0
    batch_calls_max: Annotated[int, Meta(description="Maximum number of calls in one JSON-RPC batch")] = 1_000
    batch_s_max: Annotated[
        float,
        Meta(
            description="Seconds allowed for a batch, not counting its waits in queues; calls not started by then fail "
            "with -32002, as in geth"
        ),
    ] = 30.0
    answer_size_bytes_max: Annotated[
        int,
        Meta(
            description="Maximum size of the response to a call or batch, in bytes; beyond it calls fail with "
            "-32003, as in geth. A read of one block may exceed it, unless it is below the default"
        ),
    ] = ANSWER_SIZE_BYTES_DEFAULT
    answer_s_max: Annotated[
        float, Meta(description="Seconds allowed for a client to read a response before it is disconnected")
    ] = 30.0
    unread_bytes_max: Annotated[
        int,
        Meta(
            description="Maximum total bytes of large responses that are being built or not yet read; beyond it reads "
            "wait, and clients that do not read are disconnected. Notifications and other responses get as much again"
        ),
    ] = 256 * 1024 * 1024
    calls_at_once_max: Annotated[
        int,
        Meta(
            description="Maximum number of concurrent calls per WebSocket, not counting expensive reads that wait for "
            "their turn; further messages wait until a call finishes"
        ),
    ] = 64
    session_unread_bytes_max: Annotated[
        int,
        Meta(
            description="Maximum bytes of unread responses and notifications per WebSocket, besides those of one "
            "block and large responses to reads; a slower client is closed with code 1013"
        ),
    ] = 32 * 1024 * 1024

    @property
    def block_answer_size_bytes_max(self) -> int:
        """The maximum size of a response about one block."""
        limit = self.answer_size_bytes_max
        return limit if limit < ANSWER_SIZE_BYTES_DEFAULT else max(limit, BLOCK_JSON_BYTES_MAX)


class CallLimits(ServerLimits, frozen=True, kw_only=True):
    """Additional limits for a port where untrusted clients can run the EVM through calls and traces."""

    call_gas_max: Annotated[
        int,
        Meta(
            description="Gas cap for eth_call and similar methods; higher limits are reduced to it (geth: --rpc.gascap)"
        ),
    ] = 50_000_000
    call_s_max: Annotated[
        float, Meta(description="Seconds after which eth_call and similar methods are aborted (geth: --rpc.evmtimeout)")
    ] = 5.0
    trace_s_max: Annotated[
        float,
        Meta(
            description="Seconds allowed for a debug_trace* call, including replay of the block's earlier "
            "transactions; callers may set a lower timeout for each transaction"
        ),
    ] = 10.0
