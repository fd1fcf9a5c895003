"""Settings of the websocket-proxy."""

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from flashblocks.actors.component.options import Group, Host, LogLevel, Name, OptionalGenesisPath
from flashblocks.wire.dialects import Dialect


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of a websocket-proxy, with the upstream websocket-proxy's names and defaults where it has them."""

    name: Name = "proxy-0"
    group: Group = 0
    host: Host = "127.0.0.1"
    port: Annotated[int, Meta(description="Port for subscribers, health checks and metrics; 0 picks a free port")] = (
        8550
    )
    metrics: Annotated[bool, Meta(description="Serve Prometheus metrics at /metrics")] = True
    metrics_addr: Annotated[
        str,
        Meta(description="Additional host:port on which to serve metrics; if empty, only the main port serves them"),
    ] = ""
    metrics_global_labels: Annotated[dict[str, str], Meta(description="Labels to add to every metric")] = {}
    metrics_host_label: Annotated[bool, Meta(description="Add this machine's host name as a label to every metric")] = (
        False
    )
    data_dir: Annotated[str, Meta(description="Directory for this proxy's traces; if empty, none are stored")] = ""
    log_level: LogLevel = "info"
    genesis_path: OptionalGenesisPath = ""
    upstream_ws: Annotated[list[str], Meta(description="WebSocket URLs of the upstream flashblock streams to merge")]
    message_buffer_size: Annotated[
        int, Meta(description="Number of messages a subscriber may fall behind before it is closed with code 1013")
    ] = 20
    instance_connection_limit: Annotated[
        int, Meta(description="Maximum number of subscriber connections, not counting the cluster's own components")
    ] = 100
    per_ip_connection_limit: Annotated[
        int, Meta(description="Maximum number of subscriber connections per IP address; 0 means no limit")
    ] = 10
    api_keys: Annotated[
        list[str],
        Meta(
            description="API keys, each as app:key or app:key:limit (a connection limit); if empty, no key is required"
        ),
    ] = []
    public_access_enabled: Annotated[
        bool, Meta(description="Keep /ws open to clients without a key even when API keys are configured")
    ] = False
    ip_addr_http_header: Annotated[
        str, Meta(description="HTTP header in which a trusted proxy reports the client's IP address")
    ] = "X-Forwarded-For"
    trusted_proxy_addresses: Annotated[
        tuple[str, ...],
        Meta(
            description="IP addresses or networks of proxies trusted to set the client IP header; `*` trusts every "
            "peer and is safe only if clients cannot reach this port directly"
        ),
    ] = ("127.0.0.1", "::1")
    enable_compression: Annotated[
        bool, Meta(description="Send brotli-compressed JSON to subscribers that request no format")
    ] = False
    binary_messages: Annotated[
        bool,
        Meta(
            description="Send JSON in binary messages to subscribers that request no format, as the upstream "
            "websocket-proxy always does"
        ),
    ] = False
    subscriber_max_interval_ms: Annotated[
        int,
        Meta(
            description="Maximum delay between attempts to reconnect to an upstream, in milliseconds (the upstream "
            "websocket-proxy uses 20 s)"
        ),
    ] = 500
    subscriber_ping_interval_ms: Annotated[
        int, Meta(description="Interval between pings to each upstream, in milliseconds")
    ] = 500
    subscriber_pong_timeout_ms: Annotated[
        int, Meta(description="Time to wait for an upstream's pong before reconnecting, in milliseconds")
    ] = 3000
    client_ping_enabled: Annotated[
        bool, Meta(description="Ping subscribers, and disconnect those that do not respond")
    ] = True
    client_ping_interval_ms: Annotated[
        int, Meta(description="Interval between pings to each subscriber, in milliseconds")
    ] = 15_000
    client_pong_timeout_ms: Annotated[
        int, Meta(description="Time to wait for a subscriber's pong before disconnecting it, in milliseconds")
    ] = 30_000
    client_send_timeout_ms: Annotated[
        int,
        Meta(
            description="Time a subscriber may read nothing of a full send buffer before it is closed, in milliseconds"
        ),
    ] = 5_000
    gap_wait_ms: Annotated[
        int, Meta(description="Time without progress in filling a gap before it is announced, in milliseconds")
    ] = 1000
    gap_ask_interval_ms: Annotated[
        int,
        Meta(
            description="Time without progress in filling a gap before the next upstream is asked too, in milliseconds"
        ),
    ] = 200
    restart_wait_ms: Annotated[
        int,
        Meta(
            description="Time the upstreams must keep sending older epochs or blocks, as after a wiped Raft log, "
            "before the proxy follows them, in milliseconds"
        ),
    ] = 5_000
    backlog_blocks: Annotated[
        int,
        Meta(
            description="Number of recent blocks kept for subscribers that resume with ?from=; ten times as many for "
            "single-flashblock blocks"
        ),
    ] = 16
    backlog_bytes_max: Annotated[
        int, Meta(description="Maximum size of the flashblocks kept for resuming subscribers, in bytes")
    ] = 64 * 1024 * 1024
    history_wait_ms: Annotated[
        int,
        Meta(
            description="Time without progress in fetching recent blocks, after the proxy starts, before the next "
            "upstream is asked, in milliseconds"
        ),
    ] = 500
    resume_wait_ms: Annotated[
        int,
        Meta(
            description="Time without progress after which a new proxy stops fetching recent blocks, and a resuming "
            "subscriber stops waiting for the proxy to catch up, in milliseconds"
        ),
    ] = 2_000
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the cluster's JWT secret, which grants its components reserved connections at this "
            "proxy and this proxy reserved connections at its upstreams; empty means no secret"
        ),
    ] = ""
    stale_after_ms: Annotated[
        int, Meta(description="Age of the last flashblock above which /readyz fails, in milliseconds")
    ] = 5_000
    stream_dialect: Annotated[
        Dialect,
        Meta(
            description="JSON dialect to serve: `flashblocks`, or `subblocks`, which omits the state root, block hash "
            "and withdrawals root as OP Labs' Subblocks do"
        ),
    ] = "flashblocks"
    traceparent_in_metadata: Annotated[
        bool,
        Meta(
            description="Add each flashblock's trace context to its JSON as metadata.traceparent, a field that the "
            "upstream websocket-proxy does not have"
        ),
    ] = False
    allow_faults: Annotated[
        Literal["loopback", "always", "never"],
        Meta(
            description="When subscribers may ask for faults in their own stream with ?faults=; loopback allows it if "
            "--host is a loopback address and the request was not forwarded"
        ),
    ] = "loopback"
    fault_addresses: Annotated[
        tuple[str, ...],
        Meta(description="IP addresses or networks that may ask for faults, whatever --allow-faults says"),
    ] = ()
