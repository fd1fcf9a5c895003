"""Mapping from the flags of upstream components (op-node, op-conductor, …) to this project's settings.

Keys are upstream flag names without leading dashes. The matching environment variable is the component's prefix
followed by the flag in upper case with underscores. Values name a settings field, with a conversion if the units
differ.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any

import msgspec

from flashblocks.wire.duration import to_seconds


def _identity(text: str) -> Any:
    return text


def _milliseconds_to_seconds(text: str) -> Any:
    return str(int(text) // 1000)


def _seconds_to_milliseconds(text: str) -> Any:
    return str(round(float(text) * 1000))


def parse_duration_s(text: str, unit: str) -> float:
    """Parse a Go duration (``1m30s``, ``500ms``) or a bare number of `unit` into seconds, or raise ValueError."""
    return to_seconds(text + unit if re.fullmatch(r"\d+(\.\d+)?", text) else text)


def _duration_to_milliseconds(text: str) -> Any:
    return str(round(parse_duration_s(text, "ms") * 1000))


def _duration_to_seconds(text: str) -> Any:
    return f"{parse_duration_s(text, 's'):g}"


def _parse_port(text: str) -> Any:
    return text.rpartition(":")[2]


def _parse_host(text: str) -> Any:
    return text.rpartition(":")[0].removeprefix("[").removesuffix("]") or "0.0.0.0"


class Alias(msgspec.Struct, frozen=True):
    """The settings field that an upstream flag sets, with its value conversion. `also` sets a second field."""

    field: str
    convert: Callable[[str], Any] = _identity
    also: Alias | None = None

    def values(self, text: str) -> dict[str, Any]:
        """Return the converted value of every field that the flag value `text` sets, by field name."""
        return {self.field: self.convert(text), **({} if self.also is None else self.also.values(text))}


ENVIRONMENT_PREFIXES: Mapping[str, str] = {"op-node": "OP_NODE_", "conductor": "OP_CONDUCTOR_"}

_LOG_LEVEL = {"log-level": Alias("log_level"), "log.level": Alias("log_level")}

_EXECUTION_CLIENT = {
    "authrpc.addr": Alias("engine_host"),
    "authrpc.port": Alias("engine_port"),
    "authrpc.jwtsecret": Alias("jwt_secret_path"),
    "http.addr": Alias("host"),
    "http.port": Alias("rpc_port"),
    "datadir": Alias("data_dir"),
    "chain": Alias("genesis_path"),
    **_LOG_LEVEL,
}

_ALIASES: Mapping[str, Mapping[str, Alias]] = {
    "op-node": {
        "rpc.addr": Alias("host"),
        "rpc.port": Alias("rpc_port"),
        "l2": Alias("engine_url"),
        "l2.engine.rpc": Alias("engine_url"),
        "l2.jwt-secret": Alias("jwt_secret_path"),
        "l2.engine.auth": Alias("jwt_secret_path"),
        "rollup.config": Alias("genesis_path"),
        "conductor.rpc": Alias("conductor_url"),
        "conductor.rpc-timeout": Alias("conductor_rpc_timeout_ms", _duration_to_milliseconds),
        "conductor.enabled": Alias("conductor_enabled"),
        "sequencer.stopped": Alias("sequencer_stopped"),
        "sequencer.sealing-duration": Alias("sealing_duration_ms", _duration_to_milliseconds),
        **_LOG_LEVEL,
    },
    "conductor": {
        "rpc.addr": Alias("host"),
        "rpc.port": Alias("rpc_port"),
        "websocket.server-port": Alias("ws_port"),
        "rpc.enable-proxy": Alias("rpc_enable_proxy"),
        "consensus.addr": Alias("raft_host"),
        "consensus.port": Alias("raft_port"),
        "raft.server.id": Alias("name"),
        "raft.storage.dir": Alias("data_dir"),
        "rollup.config": Alias("genesis_path"),
        "node.rpc": Alias("op_node_url"),
        "execution.rpc": Alias("execution_url"),
        "rollupboost.ws-url": Alias("rollup_boost_ws_url"),
        "healthcheck.interval": Alias("healthcheck_interval_s", _duration_to_seconds),
        "healthcheck.unsafe-interval": Alias("healthcheck_unsafe_interval_s", _duration_to_seconds),
        "healthcheck.min-peer-count": Alias("healthcheck_min_peer_count"),
        "healthcheck.safe-enabled": Alias("healthcheck_safe_enabled"),
        "healthcheck.safe-interval": Alias("healthcheck_safe_interval_s", _duration_to_seconds),
        "rollup-boost.healthcheck-timeout": Alias("rollup_boost_healthcheck_timeout_s", _duration_to_seconds),
        "healthcheck.rollup-boost-partial-healthiness-tolerance-limit": Alias(
            "healthcheck_rollup_boost_partial_healthiness_tolerance_limit"
        ),
        "healthcheck.rollup-boost-partial-healthiness-tolerance-interval-seconds": Alias(
            "healthcheck_rollup_boost_partial_healthiness_tolerance_interval_s"
        ),
        "metrics.enabled": Alias("metrics_enabled"),
        "metrics.addr": Alias("metrics_host"),
        "metrics.port": Alias("metrics_port"),
        "paused": Alias("paused"),
        "reorg-recovery.enabled": Alias("reorg_recovery_enabled"),
        **_LOG_LEVEL,
    },
    "rollup-boost": {
        "rpc-host": Alias("host"),
        "rpc-port": Alias("engine_port"),
        "debug-host": Alias("debug_host"),
        "debug-server-port": Alias("debug_port"),
        "flashblocks-host": Alias("ws_host"),
        "flashblocks-port": Alias("ws_port"),
        "metrics-host": Alias("metrics_host"),
        "metrics-port": Alias("metrics_port"),
        "l2-url": Alias("l2_url"),
        "l2-timeout": Alias("l2_timeout_ms"),
        "l2-jwt-path": Alias("l2_jwt_path"),
        "l2-jwt-token": Alias("l2_jwt_token"),
        "builder-url": Alias("builder_url"),
        "builder-timeout": Alias("builder_timeout_ms"),
        "builder-jwt-path": Alias("builder_jwt_path"),
        "builder-jwt-token": Alias("builder_jwt_token"),
        "flashblocks-builder-url": Alias("builder_ws_url"),
        "flashblock-builder-ws-initial-reconnect-ms": Alias("builder_ws_initial_reconnect_ms"),
        "flashblock-builder-ws-max-reconnect-ms": Alias("builder_ws_max_reconnect_ms"),
        "flashblock-builder-ws-connect-timeout-ms": Alias("builder_ws_connect_timeout_ms"),
        "flashblock-builder-ws-ping-interval-ms": Alias("builder_ws_ping_interval_ms"),
        "flashblock-builder-ws-pong-timeout-ms": Alias("builder_ws_pong_timeout_ms"),
        "execution-mode": Alias("execution_mode"),
        "block-selection-policy": Alias("block_selection_policy"),
        "ignore-unhealthy-builders": Alias("ignore_unhealthy_builders"),
        "health-check-interval": Alias("health_check_interval_s"),
        "max-unsafe-interval": Alias("max_unsafe_interval_s"),
        **_LOG_LEVEL,
    },
    "builder": {
        "flashblocks.port": Alias("ws_port"),
        "flashblocks-ws-port": Alias("ws_port"),
        "flashblocks.addr": Alias("host"),
        "flashblocks.block-time": Alias("flashblock_time_ms"),
        "flashblock-block-time": Alias("flashblock_time_ms"),
        "rollup.chain-block-time": Alias("block_time_s", _milliseconds_to_seconds),
        "chain-block-time": Alias("block_time_s", _milliseconds_to_seconds),
        "flashblocks.send-offset-ms": Alias("send_offset_ms"),
        "flashblock-send-offset-ms": Alias("send_offset_ms"),
        "flashblocks.end-buffer-ms": Alias("end_buffer_ms"),
        "flashblock-end-buffer-ms": Alias("end_buffer_ms"),
        "flashblocks.ws-subscriber-limit": Alias("ws_subscriber_limit"),
        "flashblock-ws-subscriber-limit": Alias("ws_subscriber_limit"),
        "builder.max_gas_per_txn": Alias("max_gas_per_txn"),
        "builder.extra-block-deadline-secs": Alias("extra_block_deadline_secs"),
        "builder.max-uncompressed-block-size": Alias("max_uncompressed_block_size"),
        "builder.enable-revert-protection": Alias("enable_revert_protection"),
        "flashblocks-ws-addr": Alias("host"),
        **_EXECUTION_CLIENT,
    },
    "fallback-el": _EXECUTION_CLIENT,
    "websocket-proxy": {
        "listen-addr": Alias("port", _parse_port, Alias("host", _parse_host)),
        "upstream-ws": Alias("upstream_ws"),
        "message-buffer-size": Alias("message_buffer_size"),
        "instance-connection-limit": Alias("instance_connection_limit"),
        "per-ip-connection-limit": Alias("per_ip_connection_limit"),
        # Also accept the plural spellings, and "global" for "instance".
        "instance-connections-limit": Alias("instance_connection_limit"),
        "global-connection-limit": Alias("instance_connection_limit"),
        "global-connections-limit": Alias("instance_connection_limit"),
        "per-ip-connections-limit": Alias("per_ip_connection_limit"),
        "enable-compression": Alias("enable_compression"),
        "ip-addr-http-header": Alias("ip_addr_http_header"),
        "api-keys": Alias("api_keys"),
        "public-access-enabled": Alias("public_access_enabled"),
        "subscriber-max-interval-ms": Alias("subscriber_max_interval_ms"),
        "subscriber-max-interval": Alias("subscriber_max_interval_ms", _seconds_to_milliseconds),
        "subscriber-ping-interval-ms": Alias("subscriber_ping_interval_ms"),
        "subscriber-pong-timeout-ms": Alias("subscriber_pong_timeout_ms"),
        "client-ping-enabled": Alias("client_ping_enabled"),
        "client-ping-interval-ms": Alias("client_ping_interval_ms"),
        "client-pong-timeout-ms": Alias("client_pong_timeout_ms"),
        "client-send-timeout-ms": Alias("client_send_timeout_ms"),
        "metrics": Alias("metrics"),
        "metrics-addr": Alias("metrics_addr"),
        "metrics-global-labels": Alias("metrics_global_labels"),
        "metrics-host-label": Alias("metrics_host_label"),
        **_LOG_LEVEL,
    },
    "rpc-node": {
        "flashblocks-url": Alias("stream_urls"),
        "websocket-url": Alias("stream_urls"),
        "http.addr": Alias("host"),
        "http.port": Alias("port"),
        "http.corsdomain": Alias("cors_origins"),
        **_LOG_LEVEL,
    },
    "ingress": {
        "builder-rpc-urls": Alias("target_urls"),
        "tx-forwarding-resend-after-ms": Alias("resend_after_ms"),
        **_LOG_LEVEL,
    },
}


_RAFT_LOG = "the Raft journal is compacted automatically, by entry count, size and age"
_RAFT_TIMEOUTS = "Raft timeouts follow the measured round trip, or --round-trip-ms"
_EXECUTION_PEERS = "execution clients have no p2p peers; blocks are distributed by the conductors"
_ALWAYS_CHECKED = "rollup-boost is always health-checked, at --rollup-boost-url"
_METRICS_ALWAYS_SERVED = "metrics are always served at /metrics on the RPC port"
_NO_PPROF = "a Python process has no pprof"
_CHAIN = "the chain configuration comes from the genesis file or rollup.json"
_NO_BACKRUNS = "backruns are not supported"
_NO_SENDER_LIMITS = "the builder has no per-sender limits; the ingress limits transactions per sender"

_CONDUCTOR_DECIDES = "the conductor starts the sequencer; with --conductor-enabled=false it starts immediately"
_NO_P2P = "libp2p is not used; blocks are distributed by the conductors"
_L1 = "L1 is simulated inside the op-node"
_ONE_SERVER = "HTTP and WebSocket are always on, on one port, with all methods"
_OP_NODE_P2P = (
    "advertise.ip advertise.tcp advertise.udp ban.duration ban.peers ban.threshold bootnodes disable discovery.path "
    "listen.ip listen.tcp listen.udp nat netrestrict no-discovery peers.grace peers.hi peers.lo peerstore.path ping "
    "priv.path priv.raw scoring sequencer.key static sync.onlyreqtostatic sync.req-resp useragent"
)
_OP_NODE_L1 = (
    "l1 l1.beacon l1.beacon-fallbacks l1.beacon-header l1.beacon.fetch-all-sidecars l1.beacon.ignore l1.cache-size "
    "l1.epoch-poll-interval l1.http-poll-interval l1.max-concurrency l1.rpc-max-batch-size l1.rpc-rate-limit "
    "l1.rpckind l1.runtime-config-reload-interval l1.trustrpc "
    "rollup.l1-chain-config sequencer.l1-confs verifier.l1-confs"
)
_FORKS = "canyon delta ecotone fjord granite holocene pectrablobschedule isthmus jovian karst lagoon interop"
_OVERRIDES = {f"override.{name}": _CHAIN for name in (*_FORKS.split(), "keep-karst-upgrade-gas")}
_SERVERS = {
    **_OVERRIDES,
    "pprof.enabled": _NO_PPROF,
    "pprof.addr": _NO_PPROF,
    "pprof.port": _NO_PPROF,
    "pprof.path": _NO_PPROF,
    "pprof.type": _NO_PPROF,
    "log.format": "logs are JSON",
    "log.color": "logs are JSON",
    "log.pid": "every log line already identifies its process",
    "network": _CHAIN,
}
_EXECUTION_FLAGS = {
    "http http.api http.corsdomain http.vhosts ws ws.addr ws.port ws.api ws.origins": _ONE_SERVER,
    "authrpc.vhosts ipcdisable ipcpath": _ONE_SERVER,
    "port discovery.port disable-discovery nodiscover maxpeers bootnodes": _EXECUTION_PEERS,
    "networkid syncmode gcmode state.scheme rollup.disabletxpoolgossip": _CHAIN,
    "rollup.sequencerhttp rollup.sequencer-http": "transactions come from an ingress",
    "log.stdout.format log.file.directory color": "logs are JSON",
    "metrics": _METRICS_ALWAYS_SERVED,
}
_EXECUTION_SERVERS = _OVERRIDES | {flag: why for flags, why in _EXECUTION_FLAGS.items() for flag in flags.split()}

_IGNORED_FLAGS: Mapping[str, Mapping[str, str]] = {
    "op-node": {
        **{f"p2p.{name}": _NO_P2P for name in _OP_NODE_P2P.split()},
        **dict.fromkeys(_OP_NODE_L1.split(), _L1),
        "sequencer.enabled": _CONDUCTOR_DECIDES,
        "rpc.enable-admin": "the admin methods are always served",
        "rpc.admin-state": "an operator's stop or start is always kept in --data-dir",
        "safedb.path": "this op-node does not derive from L1, so there are no safe heads to store",
        "interop.dependency-set": "interop is not supported, so the chain depends on no other",
        "syncmode": "missing blocks are fetched from the conductors and the other groups' execution clients",
        "l2.enginekind": "all kinds of execution client are treated the same",
        **dict.fromkeys(("metrics.enabled", "metrics.addr", "metrics.port"), _METRICS_ALWAYS_SERVED),
        **_SERVERS,
    },
    "fallback-el": _EXECUTION_SERVERS,
    "conductor": {
        "consensus.advertised": "other members reach this node at its address in --raft-peers",
        "raft.bootstrap": "the membership is set by --raft-peers, so no bootstrap is needed",
        "raft.snapshot-interval": _RAFT_LOG,
        "raft.snapshot-threshold": _RAFT_LOG,
        "raft.trailing-logs": _RAFT_LOG,
        "raft.heartbeat-timeout": _RAFT_TIMEOUTS,
        "raft.lease-timeout": _RAFT_TIMEOUTS,
        "raft.round-robin-leader-transfer": "leadership is always transferred to the best-ranked voter",
        "supervisor.rpc": "interop is not supported, so no supervisor is used",
        "healthcheck.execution-p2p-enabled": _EXECUTION_PEERS,
        "healthcheck.execution-p2p-min-peer-count": _EXECUTION_PEERS,
        "healthcheck.execution-p2p-rpc-url": _EXECUTION_PEERS,
        "healthcheck.execution-p2p-check-api": _EXECUTION_PEERS,
        "execution.ws-url": "new blocks are learned from op-node and the Raft log",
        "rollup-boost.enabled": _ALWAYS_CHECKED,
        "rollup-boost.next-enabled": _ALWAYS_CHECKED,
        "rollup-boost.next-healthcheck-url": _ALWAYS_CHECKED,
        "rpc.enable-admin": "a conductor has no admin methods of its own",
        "rpc.http-body-limit-mb": "payloads go through the Raft log, and the RPC size limit fits any payload",
        **_SERVERS,
    },
    "rollup-boost": {
        "flashblocks": "flashblocks are always on",
        "metrics": "metrics are always served, on the engine port and on --metrics-port",
        "tracing": "tracing is enabled whenever a data directory is set",
        "otlp-endpoint": "traces go to the cluster's collector",
        "log-format": "logs are JSON",
        "log-file": "logs are written to standard error and to the data directory",
    },
    "builder": {
        **_EXECUTION_SERVERS,
        "flashblocks.enabled": "flashblocks are always on",
        "enable-flashblocks": "flashblocks are always on",
        "flashblocks.continuous-build": "candidates are always built continuously",
        "flashblocks.enable-incremental-state-root": "state roots are always incremental",
        "builder.exclude-reverts-between-flashblocks": "a reverted bundle is always dropped permanently",
        "builder.log-pool-transactions": "the pool's transactions are traced, not logged",
        "backruns.enabled": _NO_BACKRUNS,
        "backruns.max_considered_backruns_per_block": _NO_BACKRUNS,
        "backruns.max_landed_backruns_per_block": _NO_BACKRUNS,
        "backruns.max_considered_backruns_per_transaction": _NO_BACKRUNS,
        "backruns.max_landed_backruns_per_transaction": _NO_BACKRUNS,
        "backruns.max_considered_backruns_per_target": _NO_BACKRUNS,
        "backruns.max_landed_backruns_per_target": _NO_BACKRUNS,
        "backruns.enforce_strict_priority_fee_ordering": _NO_BACKRUNS,
        "gas-limiter.enabled": _NO_SENDER_LIMITS,
        "gas-limiter.max-gas-per-address": _NO_SENDER_LIMITS,
        "gas-limiter.refill-rate-per-block": _NO_SENDER_LIMITS,
        "gas-limiter.cleanup-interval": _NO_SENDER_LIMITS,
        "compute-limiter.enabled": _NO_SENDER_LIMITS,
        "compute-limiter.max-time-us-per-address": _NO_SENDER_LIMITS,
        "compute-limiter.refill-rate-us-per-block": _NO_SENDER_LIMITS,
        "compute-limiter.cleanup-interval": _NO_SENDER_LIMITS,
    },
    "rpc-node": {
        "http": "HTTP is always on",
        "ws": "WebSocket is always on, on the HTTP port",
        "enable-metering": "metering is not supported",
        "metered-fee-percentile": "metering is not supported",
        "enable-tx-forwarding": "transactions are always forwarded to --ingress-urls",
        "enable-transaction-tracing": "tracing is enabled whenever a data directory is set",
        "enable-transaction-tracing-logs": "tracing is enabled whenever a data directory is set",
        "max-pending-blocks-depth": "pending is always one block past this node's head, even if the stream is ahead",
        "flashblocks.cached-execution": "flashblocks that were already executed are never re-executed",
    },
    "ingress": {
        "enable-tx-forwarding": "an ingress always forwards transactions",
        "tx-forwarding-batch-size": "queued transactions are always batched, up to 256 per message",
        "tx-forwarding-max-rps": "each pool gets one batch every 20 ms, regardless of its size",
    },
    "websocket-proxy": {
        "log-format": "logs are JSON",
        "redis-url": "limits are enforced per proxy; divide the total among the proxies",
        "redis-key-prefix": "limits are enforced per proxy; divide the total among the proxies",
    },
}
"""Upstream flags that are accepted for compatibility but have no effect, with the reason, by component."""


def ignored_flags(component: str) -> Mapping[str, str]:
    """Return the upstream flags that `component` accepts but ignores, each with the reason."""
    return _IGNORED_FLAGS.get(component, {})


def flag_aliases(component: str) -> Mapping[str, Alias]:
    """Return the upstream flags of `component` that map to a setting."""
    return _ALIASES.get(component, {})
