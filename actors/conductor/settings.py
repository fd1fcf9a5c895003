"""The conductor's settings."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flashblocks.actors.component.options import BlockTimeS, FlashblockTimeMs, Group, Host, LogLevel


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of a conductor. The `healthcheck_…` options correspond to op-conductor's."""

    name: Annotated[
        str,
        Meta(
            description="Name of this conductor: its Raft member id, which must be a key of --raft-peers, and its "
            "label in logs"
        ),
    ]
    group: Group = 0
    host: Host = "127.0.0.1"
    data_dir: Annotated[
        str, Meta(description="Directory for the Raft journal, snapshots, operator switches and traces")
    ]
    log_level: LogLevel = "info"
    genesis_path: Annotated[
        str, Meta(description="Path to the chain's genesis file or rollup.json; may be empty if --genesis-hash is set")
    ] = ""
    genesis_hash: Annotated[
        str,
        Meta(
            description="Hash of the genesis block; if empty, it is read from the chain.json next to --genesis-path "
            "or from the rollup.json at that path"
        ),
    ] = ""
    start_block: Annotated[
        str,
        Meta(
            description="NUMBER:HASH of the block after which the Raft log starts, to take over an existing chain; "
            "the same on every conductor and at every start; if empty, the genesis block"
        ),
    ] = ""
    rpc_port: Annotated[int, Meta(description="Port for JSON-RPC, health probes and metrics")] = 8547
    ws_port: Annotated[int, Meta(description="WebSocket port of the public flashblock stream")] = 8546
    metrics_enabled: Annotated[
        bool, Meta(description="Serve the metrics on --metrics-port too, as op-conductor does")
    ] = False
    metrics_host: Annotated[str, Meta(description="IP address of that port; if empty, the value of --host")] = ""
    metrics_port: Annotated[int, Meta(description="Port that serves only metrics and health probes")] = 7300
    raft_host: Annotated[str, Meta(description="IP address on which Raft listens; if empty, the value of --host")] = ""
    raft_port: Annotated[
        int, Meta(description="Port on which Raft listens; the default is op-conductor's, but 'up' uses 5050")
    ] = 50050
    raft_peers: Annotated[
        dict[str, str],
        Meta(
            description="Raft addresses of all conductors, including this one, as comma-separated NAME=HOST:PORT "
            "pairs; the first start makes them the voters, and later starts only update their addresses"
        ),
    ]
    raft_joining_peers: Annotated[
        dict[str, str],
        Meta(
            description="Raft addresses of conductors that are members only once the leader has added them, as "
            "comma-separated NAME=HOST:PORT pairs"
        ),
    ] = {}
    raft_password_path: Annotated[
        str,
        Meta(
            description="Path to the shared secret (at least 32 bytes) that authenticates and encrypts Raft connections"
        ),
    ]
    peer_urls: Annotated[
        dict[str, str],
        Meta(
            description="RPC URLs of the other conductors, as comma-separated NAME=URL pairs; they are polled for "
            "their health to choose a leadership transfer target"
        ),
    ] = {}
    op_node_url: Annotated[str, Meta(description="RPC URL of this group's op-node")]
    rollup_boost_url: Annotated[
        str,
        Meta(
            description="URL of this group's rollup-boost, for the Engine API and health checks; if empty, the value "
            "of --execution-url, as with op-conductor"
        ),
    ] = ""
    rollup_boost_ws_url: Annotated[
        str,
        Meta(description="WebSocket URL of the flashblock stream of this group's rollup-boost, built-in or upstream's"),
    ]
    rollup_boost_debug_url: Annotated[
        str,
        Meta(
            description="URL of the debug port of upstream's rollup-boost, to read its execution mode; not needed "
            "with the built-in one"
        ),
    ] = ""
    builder_url: Annotated[
        str,
        Meta(
            description="URL of the engine port of this group's builder, to notice its death at once and to send "
            "it the blocks that it has missed; not needed if it and rollup-boost are both built in"
        ),
    ] = ""
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the cluster's Engine API JWT secret, which authenticates this conductor to "
            "rollup-boost and operators to this conductor; empty for no secret"
        ),
    ] = ""
    operator_addresses: Annotated[
        list[str],
        Meta(
            description="Comma-separated addresses of other machines that may call operator methods without a JWT; * "
            "allows all"
        ),
    ] = []
    execution_url: Annotated[
        str,
        Meta(
            description="RPC URL of this group's execution client, used for proxied calls and to read blocks that "
            "were built without a quorum; empty for none"
        ),
    ] = ""
    peer_execution_urls: Annotated[
        list[str],
        Meta(
            description="Comma-separated RPC URLs of the other groups' execution clients, used to fetch blocks that "
            "the replicated state no longer retains"
        ),
    ] = []
    block_time_s: BlockTimeS = 2
    flashblock_time_ms: FlashblockTimeMs = 200
    round_trip_ms: Annotated[
        int,
        Meta(
            description="Longest network round trip between two conductors, in milliseconds; Raft timeouts grow with "
            "it, and with 0 the conductors measure it"
        ),
    ] = 0
    paused: Annotated[
        bool,
        Meta(
            description="Start with the control loop paused, so that the sequencer is neither started nor stopped "
            "until conductor_resume"
        ),
    ] = False
    reorg_recovery_enabled: Annotated[
        bool,
        Meta(
            description="Rewind the committed chain when the op-node's derivation from L1 forces a reorg, instead of "
            "stalling"
        ),
    ] = False
    rewindable: Annotated[
        bool,
        Meta(description="Run a development chain even if the genesis lacks devChain: never finalize a block"),
    ] = False
    rpc_enable_proxy: Annotated[
        bool,
        Meta(
            description="Proxy selected RPC methods of the op-node and the execution client while this conductor is "
            "the leader"
        ),
    ] = True
    traceparent_in_metadata: Annotated[
        bool, Meta(description="Add each flashblock's trace context to the JSON stream as metadata.traceparent")
    ] = False
    healthcheck_interval_s: Annotated[
        float, Meta(description="Time between health checks of the op-node and rollup-boost, in seconds")
    ] = 0.25
    healthcheck_unsafe_interval_s: Annotated[
        float, Meta(description="Time without a new unsafe head after which the chain counts as stalled, in seconds")
    ] = 5.0
    healthcheck_safe_enabled: Annotated[
        bool,
        Meta(description="Mark the group unhealthy when its safe head is older than --healthcheck-safe-interval-s"),
    ] = False
    healthcheck_safe_interval_s: Annotated[
        float,
        Meta(description="Maximum age of the safe head, in seconds; checked only with --healthcheck-safe-enabled"),
    ] = 1200.0
    healthcheck_min_peer_count: Annotated[
        int,
        Meta(
            description="Minimum number of p2p peers of a healthy op-node; capped at the number of other conductors, "
            "and ignored if p2p is disabled"
        ),
    ] = 1
    healthcheck_silence_s_max: Annotated[
        float,
        Meta(
            description="Time without a response after which the op-node or rollup-boost counts as down, in seconds; "
            "at least three health check intervals are allowed"
        ),
    ] = 0.75
    rollup_boost_healthcheck_timeout_s: Annotated[
        float, Meta(description="Timeout of one health request to rollup-boost, in seconds")
    ] = 0.5
    healthcheck_rollup_boost_partial_healthiness_tolerance_limit: Annotated[
        int,
        Meta(
            description="Number of partially healthy (HTTP 206) rollup-boost reports tolerated per tolerance "
            "interval; 0 tolerates none"
        ),
    ] = 0
    healthcheck_rollup_boost_partial_healthiness_tolerance_interval_s: Annotated[
        float,
        Meta(
            description="Interval in which partially healthy rollup-boost reports are counted, in seconds; must be 0 "
            "if and only if the tolerance limit is 0"
        ),
    ] = 0.0
