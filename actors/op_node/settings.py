"""Settings of op-node."""

from typing import Annotated

import msgspec
from msgspec import Meta

from flashblocks.actors.component.options import Group, Host, LogLevel, Name


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of op-node."""

    name: Name
    group: Group = 0
    host: Host = "127.0.0.1"
    data_dir: Annotated[
        str,
        Meta(description="Directory for injected deposits, operator switches, logs and traces; empty stores nothing"),
    ] = ""
    log_level: LogLevel = "info"
    jwt_secret_path: Annotated[
        str,
        Meta(
            description="Path to the JWT secret for calls to the engine, the conductor and peers, and for remote "
            "operator calls; empty sends no token"
        ),
    ] = ""
    operator_addresses: Annotated[
        list[str],
        Meta(description="Remote IP addresses or networks that may call operator methods without a JWT; * allows all"),
    ] = []
    genesis_path: Annotated[str, Meta(description="Path to the chain's genesis file or rollup.json")]
    genesis_hash: Annotated[
        str, Meta(description="Hash of the genesis block; empty reads it from chain.json next to the genesis file")
    ] = ""
    rpc_port: Annotated[int, Meta(description="Port of the JSON-RPC API")] = 9545
    engine_url: Annotated[str, Meta(description="Engine API URL of rollup-boost or of an execution client")]
    conductor_url: Annotated[
        str, Meta(description="JSON-RPC URL of this group's conductor; may be empty if the conductor is disabled")
    ] = ""
    peer_urls: Annotated[
        list[str],
        Meta(
            description="JSON-RPC URLs of execution clients other than the engine, for fetching blocks that the "
            "conductors no longer have"
        ),
    ] = []
    peer_op_node_urls: Annotated[
        list[str],
        Meta(
            description="JSON-RPC URLs of the other groups' op-nodes, which receive injected deposits and are counted "
            "by opp2p_peerStats"
        ),
    ] = []
    gossip: Annotated[
        bool,
        Meta(
            description="Send every sequenced block to the peer op-nodes; needed only with upstream's op-conductor, "
            "which does not distribute blocks"
        ),
    ] = False
    block_time_s: Annotated[int, Meta(description="Time between blocks, in seconds; a rollup.json overrides it")] = 2
    sealing_duration_ms: Annotated[
        int, Meta(description="How long before its timestamp a block is sealed, in milliseconds")
    ] = 50
    rewindable: Annotated[
        bool,
        Meta(
            description="Run a development chain even if the genesis lacks devChain: seal blocks and shift the clock "
            "on demand, and skip the blocks that a pause has missed"
        ),
    ] = False
    skip_gap_before: Annotated[
        int,
        Meta(
            ge=0,
            description="Unix time; if the next block is due before it, continue at the current time instead of "
            "building the missed blocks. Upstream's components reject such a chain, and 200 ms blocks need "
            "skipsLostTime in the genesis config",
        ),
    ] = 0
    execution_layer_sync: Annotated[
        bool,
        Meta(
            description="When far behind, let the execution clients fetch the missing blocks from their peers instead "
            "of importing them one by one; needs --peer-urls"
        ),
    ] = True
    sequencer_stopped: Annotated[
        bool, Meta(description="Wait for admin_startSequencer before building blocks; always the case with a conductor")
    ] = True
    conductor_enabled: Annotated[
        bool, Meta(description="Let the conductor control leadership and commit every block before it is inserted")
    ] = True
    conductor_rpc_timeout_ms: Annotated[
        int, Meta(description="Timeout for calls to the conductor, in milliseconds")
    ] = 1000
    l1_seed: Annotated[
        str, Meta(description="Seed of the simulated L1; must be the same on every op-node of a chain")
    ] = "flashblocks"
