"""Settings of the ingress."""

from typing import Annotated

from msgspec import Meta

from flashblocks.actors.component.options import Group, Host, LogLevel, Name, OptionalGenesisPath
from flashblocks.actors.links.jsonrpc.limits import ServerLimits
from flashblocks.ingress.outbox import LIFETIME_S, RESEND_AFTER_S
from flashblocks.ingress.transaction_table import DEFAULT_LIMITS


class Settings(ServerLimits, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of an ingress. Rates are per second; 0 means no limit."""

    name: Name
    group: Group = 0
    host: Host = "127.0.0.1"
    port: Annotated[int, Meta(description="Port for JSON-RPC, health checks and metrics; 0 picks a free port")] = 8080
    data_dir: Annotated[
        str,
        Meta(
            description="Directory for the transaction journal and traces; if empty, queued transactions do not "
            "survive a restart"
        ),
    ] = ""
    log_level: LogLevel = "info"
    genesis_path: OptionalGenesisPath = ""
    target_urls: Annotated[
        list[str], Meta(description="JSON-RPC URLs of the builders and execution clients to forward transactions to")
    ]
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the cluster's JWT secret, which authenticates admin calls and lets the pools trust "
            "the senders recovered here; empty means no secret"
        ),
    ] = ""
    stream_urls: Annotated[
        tuple[str, ...],
        Meta(
            description="WebSocket URLs of flashblock streams that show which transactions are included; if empty, "
            "only sealed blocks are used"
        ),
    ] = ()
    execution_urls: Annotated[
        tuple[str, ...],
        Meta(
            description="JSON-RPC URLs of execution clients to read blocks and accounts from; if empty, the targets "
            "are used"
        ),
    ] = ()
    admissions_max: Annotated[
        int, Meta(description="Maximum number of transactions being validated or awaiting a pool's response at once")
    ] = 4_096
    admissions_size_bytes_max: Annotated[
        int,
        Meta(description="Maximum total size of transactions being validated or awaiting a pool's response, in bytes"),
    ] = 64 << 20
    transactions_max: Annotated[int, Meta(description="Maximum number of queued transactions")] = (
        DEFAULT_LIMITS.transactions_max
    )
    per_sender_max: Annotated[int, Meta(description="Maximum number of queued transactions per sender")] = (
        DEFAULT_LIMITS.per_sender_max
    )
    size_bytes_max: Annotated[
        int,
        Meta(
            description="Maximum total size of queued transactions, in bytes; at the limit, transactions that "
            "cannot run are evicted, and then those of a much larger sender"
        ),
    ] = DEFAULT_LIMITS.size_bytes_max
    size_bytes_per_sender_max: Annotated[
        int, Meta(description="Maximum total size of one sender's queued transactions, in bytes")
    ] = DEFAULT_LIMITS.size_bytes_per_sender_max
    resend_after_ms: Annotated[
        int, Meta(description="Time after which an unincluded transaction is forwarded again, in milliseconds")
    ] = int(RESEND_AFTER_S * 1000)
    lifetime_s: Annotated[
        float, Meta(description="Time after which a transaction that cannot run is dropped, in seconds")
    ] = LIFETIME_S
    rewindable: Annotated[
        bool,
        Meta(
            description="On a rewind, clear the queue instead of forwarding the rewound transactions again; for "
            "development chains"
        ),
    ] = False
    per_ip_rate: Annotated[
        float, Meta(description="Transactions per second allowed per client IP address; 0 means no limit")
    ] = 2_000.0
    per_ip_burst: Annotated[int, Meta(description="Transactions allowed in one burst per client IP address")] = 4_000
    per_sender_rate: Annotated[
        float, Meta(description="Transactions per second allowed per sender account; 0 means no limit")
    ] = 1_000.0
    per_sender_burst: Annotated[int, Meta(description="Transactions allowed in one burst per sender account")] = 2_000
    trusted_proxy_addresses: Annotated[
        tuple[str, ...],
        Meta(description="IP addresses or networks of proxies trusted to set X-Forwarded-For; `*` trusts every peer"),
    ] = ("127.0.0.1", "::1")
