"""The options that the builder and the fallback EL share."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flashblocks.actors.component.options import (
    CALL_WAIT_S_DEFAULT,
    CallWaitS,
    GenesisPath,
    Group,
    Host,
    KeepBlocks,
    LogLevel,
    Name,
)

EnginePort = Annotated[int, Meta(description="TCP port of the Engine API; 0 picks a free port")]
RpcPort = Annotated[int, Meta(description="TCP port of the Ethereum JSON-RPC; 0 picks a free port")]


class ExecutionSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The options of any execution client."""

    name: Name = "sequencer-0"
    group: Group = 0
    host: Host = "127.0.0.1"
    engine_host: Annotated[
        str, Meta(description="IP address for the Engine API and all else that only this group uses; empty uses --host")
    ] = ""
    data_dir: Annotated[
        str, Meta(description="Directory for the chain store and traces; empty keeps the chain in memory only")
    ] = ""
    log_level: LogLevel = "info"
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the file with the Engine API's JWT secret in hex; empty disables authentication "
            "(tests only)"
        ),
    ] = ""
    operator_addresses: Annotated[
        list[str],
        Meta(
            description="Remote IP addresses or networks that may call operator methods without a JWT; `*` allows all"
        ),
    ] = []
    genesis_path: GenesisPath
    engine_port: EnginePort = 8551
    rpc_port: RpcPort = 8544
    peer_urls: Annotated[
        list[str], Meta(description="RPC URLs of other execution clients, used to backfill missed blocks")
    ] = []
    keep_blocks: KeepBlocks = 0
    call_wait_s_max: CallWaitS = CALL_WAIT_S_DEFAULT
    rewindable: Annotated[
        bool,
        Meta(
            description="Run a development chain even if the genesis lacks devChain: keep every state, and do not "
            "return rewound transactions to the pool"
        ),
    ] = False
