"""Settings of op-node."""

from __future__ import annotations

import msgspec


class Settings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Options of op-node."""

    name: str
    group: int = 0
    host: str = "127.0.0.1"
    data_dir: str = ""
    log_level: str = "info"
    jwt_secret_path: str = ""
    operator_addresses: list[str] = []
    """Who may command from other machines without a token of the JWT secret; `*`: everybody."""
    genesis_path: str
    genesis_hash: str = ""
    """Hash of the genesis block; read from chain.json beside the genesis file where it is not given."""
    rpc_port: int = 9545
    engine_url: str
    conductor_url: str = ""
    peer_urls: list[str] = []
    """RPC of other groups' execution clients, for blocks that no conductor has any more."""
    peer_op_node_urls: list[str] = []
    """RPC of the other groups' op-nodes: they are the peers of `opp2p_peerStats`, and told of injected deposits."""
    gossip: bool = False
    """Whether the peers are handed every block of ours: our conductors do that, upstream's leave it to the op-nodes."""
    block_time_s: int = 2
    sealing_duration_ms: int = 50
    rewindable: bool = False
    """A development chain that is taken back and goes on at today's time, instead of making up for what it lost."""
    sequencer_stopped: bool = True
    conductor_enabled: bool = True
    conductor_rpc_timeout_ms: int = 1000
    l1_seed: str = "flashblocks"
    """What the simulated L1 is made of; the same on every op-node of a chain."""
