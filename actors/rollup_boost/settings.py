"""Settings of rollup-boost."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flashblocks.actors.component.chain_files import read_jwt_secret
from flashblocks.actors.component.options import Group, Host, LogLevel, Name
from flashblocks.actors.component.settings import invalid_setting
from flashblocks.rollup_boost.config import FLASHBLOCK_TIME_S_DEFAULT, MAX_UNSAFE_INTERVAL_S_DEFAULT, CoreConfig
from flashblocks.rollup_boost.selection import BlockSelectionPolicy, ExecutionMode
from flashblocks.wire.jwt import TokenError, read_secret
from flashblocks.wire.keys import Secret


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of rollup-boost. Without any JWT secret, tokens are neither required nor sent."""

    name: Name = "sequencer-0"
    group: Group = 0
    host: Host = "127.0.0.1"
    data_dir: Annotated[
        str, Meta(description="Directory for operator switches, logs and traces; empty stores nothing")
    ] = ""
    log_level: LogLevel = "info"
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the JWT secret that op-node must present and that is used for both execution "
            "clients; empty uses only the per-client secrets"
        ),
    ] = ""
    operator_addresses: Annotated[
        list[str],
        Meta(description="Remote IP addresses or networks that may call operator methods without a JWT; * allows all"),
    ] = []
    l2_jwt_path: Annotated[
        str,
        Meta(
            description="Path to the fallback EL's JWT secret; empty uses --jwt-secret-path. Also required of op-node "
            "if --jwt-secret-path is empty"
        ),
    ] = ""
    l2_jwt_token: Annotated[
        str, Meta(description="The fallback EL's JWT secret in hex; overrides --l2-jwt-path unless empty")
    ] = ""
    builder_jwt_path: Annotated[
        str, Meta(description="Path to the builder's JWT secret; empty uses --jwt-secret-path")
    ] = ""
    builder_jwt_token: Annotated[
        str, Meta(description="The builder's JWT secret in hex; overrides --builder-jwt-path unless empty")
    ] = ""
    engine_port: Annotated[int, Meta(description="Port of the Engine API and of /healthz")] = 8081
    debug_host: Annotated[str, Meta(description="IP address of the debug API; empty uses --host")] = ""
    debug_port: Annotated[int, Meta(description="Port of the debug API for the execution mode")] = 5555
    ws_host: Annotated[str, Meta(description="IP address of the outgoing flashblock stream; empty uses --host")] = ""
    ws_port: Annotated[
        int, Meta(description="Port of the outgoing flashblock WebSocket stream, for the conductor and subscribers")
    ] = 1112
    metrics_host: Annotated[str, Meta(description="IP address of the read-only metrics server")] = "127.0.0.1"
    metrics_port: Annotated[
        int, Meta(description="Port that serves only health, metrics and status; 0 disables it")
    ] = 0
    l2_url: Annotated[str, Meta(description="Engine API URL of the fallback execution client")] = (
        "http://127.0.0.1:8551"
    )
    builder_url: Annotated[str, Meta(description="Engine API URL of the builder")] = "http://127.0.0.1:8552"
    builder_ws_url: Annotated[str, Meta(description="WebSocket URL of the builder's flashblock stream")] = (
        "ws://127.0.0.1:1111"
    )
    l2_timeout_ms: Annotated[
        int, Meta(description="Timeout for calls to the fallback execution client, in milliseconds")
    ] = 1000
    builder_timeout_ms: Annotated[int, Meta(description="Timeout for calls to the builder, in milliseconds")] = 1000
    execution_mode: Annotated[
        str,
        Meta(
            description="How the builder is used at startup: enabled, dry_run (it builds, but its blocks are "
            "discarded) or disabled. A mode set with debug_setExecutionMode overrides it, also after a restart"
        ),
    ] = "enabled"
    block_selection_policy: Annotated[
        str,
        Meta(
            description="How to choose a payload when no flashblock is committed: builder, or gas-used (use the "
            "fallback EL's if the builder's has under a tenth of its gas); empty means builder"
        ),
    ] = ""
    commit_required: Annotated[
        bool, Meta(description="Publish a flashblock only after the conductor has committed it")
    ] = True
    flashblock_time_ms: Annotated[
        int, Meta(description="Time between flashblocks when the fallback EL builds them, in milliseconds")
    ] = round(FLASHBLOCK_TIME_S_DEFAULT * 1000)
    ignore_unhealthy_builders: Annotated[
        bool, Meta(description="Do not send payload attributes to the builder while it is unhealthy")
    ] = False
    health_check_interval_s: Annotated[
        float, Meta(description="Time between polls of each execution client's latest block, in seconds")
    ] = 2.0
    max_unsafe_interval_s: Annotated[
        float,
        Meta(description="Age in seconds at which a client's latest block makes it unhealthy; 0 disables the check"),
    ] = MAX_UNSAFE_INTERVAL_S_DEFAULT
    builder_ws_initial_reconnect_ms: Annotated[
        int, Meta(description="First delay before reconnecting to the builder's stream, in milliseconds")
    ] = 10
    # Upstream's default of 5000 would cost a block and a half.
    builder_ws_max_reconnect_ms: Annotated[
        int, Meta(description="Longest delay before reconnecting to the builder's stream, in milliseconds")
    ] = 500
    builder_ws_connect_timeout_ms: Annotated[
        int, Meta(description="Timeout for connecting to the builder's stream, in milliseconds")
    ] = 5000
    builder_ws_ping_interval_ms: Annotated[
        int, Meta(description="Time between WebSocket pings to the builder, in milliseconds")
    ] = 500
    # Upstream's default of 1500 closes healthy connections on a busy machine.
    builder_ws_pong_timeout_ms: Annotated[
        int, Meta(description="Time to wait for the builder's pong before reconnecting, in milliseconds")
    ] = 3000
    rewindable: Annotated[
        bool | None,
        Meta(
            description="Whether this is a development chain, with blocks on demand and a head whose age counts from "
            "its arrival; without this setting, the fallback EL is asked"
        ),
    ] = None


def build_core_config(settings: Settings) -> CoreConfig:
    """Build the core's configuration from the settings. Raises ValueError for an unknown mode or policy."""
    with invalid_setting("execution_mode"):
        mode = ExecutionMode.parse(settings.execution_mode)
    with invalid_setting("block_selection_policy"):
        policy = BlockSelectionPolicy(settings.block_selection_policy or "builder")
    return CoreConfig(
        commit_required=settings.commit_required,
        mode=mode,
        policy=policy,
        ignore_unhealthy_builders=settings.ignore_unhealthy_builders,
        max_unsafe_interval_s=settings.max_unsafe_interval_s,
        flashblock_time_s=settings.flashblock_time_ms / 1000,
    )


class JwtSecrets(msgspec.Struct, frozen=True):
    """JWT secrets for inbound calls and for calls to the two clients. None disables authentication."""

    inbound: Secret | None
    l2: Secret | None
    builder: Secret | None


def load_secrets(settings: Settings) -> JwtSecrets:
    """Load the JWT secrets from the settings and their files. Raises OSError or ValueError."""
    common = read_jwt_secret(settings.jwt_secret_path)
    l2 = _load_secret("--l2-jwt-token", settings.l2_jwt_token, settings.l2_jwt_path) or common
    builder = _load_secret("--builder-jwt-token", settings.builder_jwt_token, settings.builder_jwt_path) or common
    return JwtSecrets(common or l2, l2, builder)


def _load_secret(token_flag: str, token: str, path: str) -> Secret | None:
    if not token:
        return read_jwt_secret(path)
    try:
        return read_secret(token)
    except TokenError as error:
        raise TokenError(f"{token_flag}: {error}") from None
