"""Settings of the websocket-proxy."""

import msgspec

from flashblocks.wire.dialects import Dialect


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of a websocket-proxy, with the upstream websocket-proxy's names and defaults where it has them."""

    name: str = "proxy-0"
    group: int = 0
    host: str = "127.0.0.1"
    port: int = 8550
    metrics: bool = True
    metrics_addr: str = ""
    """`host:port` on which metrics are served besides the main port."""
    metrics_global_labels: dict[str, str] = {}
    metrics_host_label: bool = False
    """Label every metric with this host's name."""
    data_dir: str = ""
    log_level: str = "info"
    upstream_ws: list[str]
    message_buffer_size: int = 20
    """Messages a subscriber may be behind before it is closed with 1013."""
    instance_connection_limit: int = 100
    per_ip_connection_limit: int = 10
    """0: no limit per IP."""
    api_keys: list[str] = []
    """`app:key` or `app:key:limit` each."""
    public_access_enabled: bool = False
    """With API keys: leave `/ws` open to everybody."""
    ip_addr_http_header: str = "X-Forwarded-For"
    trusted_proxy_addresses: tuple[str, ...] = ("127.0.0.1", "::1")
    """Whose word that header is: addresses, networks, or `*` where nobody else gets here."""
    enable_compression: bool = False
    """Subscribers who name no format get brotli."""
    binary_messages: bool = False
    """Subscribers who name no format get JSON in binary messages, as the original always sends it."""
    subscriber_max_interval_ms: int = 500
    """The longest pause between two attempts to reach an upstream (the original: 20 s)."""
    subscriber_ping_interval_ms: int = 500
    subscriber_pong_timeout_ms: int = 3000
    client_ping_enabled: bool = True
    client_ping_interval_ms: int = 15_000
    client_pong_timeout_ms: int = 30_000
    client_send_timeout_ms: int = 5_000
    """How long a subscriber's socket may stay full."""
    gap_wait_ms: int = 1000
    gap_ask_interval_ms: int = 200
    restart_wait_ms: int = 5_000
    """How long upstreams must go on behind us – their ledger was wiped – before we follow them."""
    backlog_blocks: int = 16
    """What somebody who comes back may have missed; ten times as many of blocks that come whole."""
    backlog_bytes_max: int = 64 * 1024 * 1024
    history_wait_ms: int = 500
    """How long one upstream has, after a start, to give the blocks before the first one delivered."""
    resume_wait_ms: int = 2_000
    """How long the search for that history goes on, and a subscriber who resumes right after a start waits for it."""
    jwt_secret_path: str = ""
    """The cluster's: its components have places here that nobody else can take, and this one has them there."""
    stale_after_ms: int = 10_000
    """`/readyz` says no when the last flashblock is older."""
    stream_dialect: Dialect = "flashblocks"
    """`subblocks`: JSON without state root, block hash and withdrawals root, as OP Labs' Subblocks have it."""
    traceparent_in_metadata: bool = False
    """Tell subscribers of JSON each flashblock's trace: `metadata.traceparent`, which the original does not have."""
