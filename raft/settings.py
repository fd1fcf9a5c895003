"""Settings of a Raft node, with defaults based on measurements, validated on construction."""

import math
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from flashblocks.wire.chain_identity import UNKNOWN_CHAIN, ChainIdentity
from flashblocks.wire.files import BYTE_ORDER_MARKS, decode_text
from flashblocks.wire.host_port import split_host_port
from flashblocks.wire.keys import Secret, keys_of

PASSWORD_BYTES_MIN: Final = 32
MEMBERS_MAX: Final = 9

# The default timeouts were measured between nearby hosts and are too short for distant or starved ones (`delays.py`).
# Each timeout grows by the round trips of the exchange that it waits for, plus one for a retransmitted packet.
ROUND_TRIPS_PER_TIMEOUT: Final = {
    "raft_min_timeout_s": 2.0,  # a lost heartbeat is retransmitted after more than a round trip
    "raft_max_timeout_s": 3.0,  # one more than the minimum, so that split votes are rare
    "leader_fallback_timeout_s": 2.0,  # an entry and its acknowledgement, and one retry
    "connection_timeout_s": 4.0,
    "handshake_timeout_s": 4.0,  # TCP's handshake and the link's two
    "election_stagger_s": 2.0,  # the first survivor's pre-vote and vote, before the second campaigns
}


class RaftSettingsError(ValueError):
    """A setting is missing or conflicts with another one; the message names the settings."""


def read_password(path: Path) -> bytes:
    """Read the cluster's shared secret as raw bytes without surrounding whitespace.

    Raises:
        RaftSettingsError: If the file is missing or has fewer than 32 bytes. With a weak secret, anyone who can reach
            the port could vote, append entries and forge status.
    """
    try:
        content = path.read_bytes()
    except OSError as error:
        raise RaftSettingsError(f"cannot read the raft password file {path}: {error.strerror}") from error
    if content.startswith(BYTE_ORDER_MARKS):  # added by an editor; the other members' files have none
        content = decode_text(content, str(path)).encode()
    secret = content.strip()
    if len(secret) < PASSWORD_BYTES_MIN:
        raise RaftSettingsError(
            f"raft password in {path} has {len(secret)} bytes, at least {PASSWORD_BYTES_MIN} needed; "
            "surrounding white space does not count, so generate one with: openssl rand -hex 32"
        )
    return secret


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The configuration of one Raft node. `peers` lists all members, including this one.

    The default timeouts are based on measurements: an election after a broken connection takes a few milliseconds
    (`election_stagger_s` per rank), a hung leader is detected within `raft_max_timeout_s`, and an isolated leader steps
    down after `leader_fallback_timeout_s`.
    """

    node_id: str
    peers: dict[str, str]
    """The "host:port" of each member by node id. At the first start, these become the voters on all nodes."""
    joining_peers: dict[str, str] = {}
    """The "host:port" of nodes that are not voters from the start, but may be added."""
    data_dir: Path
    password: Secret
    """The secret from which the TLS certificates are derived. The transport follows its rotation."""
    genesis_number: int
    genesis_hash: bytes
    chain: ChainIdentity = UNKNOWN_CHAIN
    """What else is known of the chain. Its genesis hash is not used, because the log may begin at a later block."""
    restored_head: tuple[int, bytes] | None = None
    """The number and hash of the block on which the log begins, if the chain was restored from a backup."""
    listen: str | None = None
    """The "host:port" to bind, if it differs from this node's address in `peers`."""
    wall_time: Callable[[], float] = time.time
    schedule_time: Callable[[], float] = time.time
    """With `wall_time`, the clocks that the members compare (`clocks.py`). Both must be thread-safe."""

    round_trip_ms: int = 0
    """The round trip for which the timeouts are scaled. With 0, the member measures it."""

    raft_min_timeout_s: float = 0.3
    raft_max_timeout_s: float = 0.4
    append_entries_period_s: float = 0.05
    leader_fallback_timeout_s: float = 0.3
    connection_timeout_s: float = 0.5
    connection_retry_s: float = 0.2
    handshake_timeout_s: float = 1.0
    tick_period_s: float = 0.02
    """Maximum poll time of a leaderless node, and the longest delay of a heartbeat."""
    election_stagger_s: float = 0.03
    """Delay between the candidacies of successive members after the leader's connection breaks."""

    commands_queue_max: int = 1024
    append_batch_bytes_max: int = 1024 * 1024
    """The size of a message to a follower, unless it has a single entry. `window.py` may allow less."""
    socket_buffer_bytes: int = 4 * 1024 * 1024
    link_backlog_bytes_max: int = 256 * 1024 * 1024
    """Unsent bytes to one peer above which the connection is closed."""

    segment_bytes: int = 32 * 1024 * 1024
    free_space_bytes_min: int = 64 * 1024 * 1024
    compaction_entries: int = 500
    """With the next three, the limits of the log. They are higher for a large state (`compaction.py`)."""
    compaction_bytes: int = 128 * 1024 * 1024
    trailing_entries: int = 125
    """Log entries kept before a snapshot, so that a briefly offline node can catch up without one."""
    trailing_bytes_max: int = 32 * 1024 * 1024

    @property
    def log_identity(self) -> ChainIdentity:
        """The chain of the log, with the block on which the log begins as its genesis."""
        return msgspec.structs.replace(self.chain, genesis_hash="0x" + self.genesis_hash.hex())

    @property
    def required_free_bytes(self) -> int:
        """Free disk space in bytes that is needed to create a journal, or to resume after a full disk."""
        return self.segment_bytes + self.free_space_bytes_min

    def __repr__(self) -> str:
        """Return a representation without the password, which must not appear in logs."""
        return f"RaftSettings(node_id={self.node_id!r}, peers={self.peers!r}, data_dir={str(self.data_dir)!r}, …)"

    def __post_init__(self) -> None:
        self._check_members()
        self._check_times()
        self._check_sizes()

    def _check_members(self) -> None:
        if self.node_id not in self.peers:
            names = ", ".join(sorted(self.peers))
            raise RaftSettingsError(f"--name {self.node_id!r} is not among the peers in --raft-peers: {names}")
        if len(self.peers) > MEMBERS_MAX:
            raise RaftSettingsError(f"--raft-peers: {len(self.peers)} members, at most {MEMBERS_MAX} supported")
        if len(set(self.peers.values())) != len(self.peers):
            raise RaftSettingsError("--raft-peers: two members have the same address")
        for node, address in self.peers.items():
            split_address(address, label=node)
        if self.listen is not None:
            split_address(self.listen, label="listen")
        if (length := len(keys_of(self.password).current)) < PASSWORD_BYTES_MIN:
            raise RaftSettingsError(f"password has {length} bytes, at least {PASSWORD_BYTES_MIN} needed")
        if len(self.genesis_hash) != 32 or self.genesis_number < 0:
            raise RaftSettingsError("genesis needs a number ≥ 0 and a hash of 32 bytes")

    def _check_times(self) -> None:
        for smaller, larger in (
            ("tick_period_s", "append_entries_period_s"),
            ("append_entries_period_s", "leader_fallback_timeout_s"),
            ("raft_min_timeout_s", "raft_max_timeout_s"),
            ("raft_max_timeout_s", "connection_timeout_s"),
        ):
            if not 0 < getattr(self, smaller) < getattr(self, larger):
                raise RaftSettingsError(f"{smaller} must be positive and less than {larger}")
        if self.raft_min_timeout_s <= 3 * self.append_entries_period_s:
            raise RaftSettingsError("raft_min_timeout_s must be more than three append_entries_period_s")
        if self.leader_fallback_timeout_s > self.raft_min_timeout_s:
            raise RaftSettingsError(
                "leader_fallback_timeout_s must not exceed raft_min_timeout_s: two nodes could act as leader"
            )
        if self.election_stagger_s < 0 or self.connection_retry_s <= 0 or self.handshake_timeout_s <= 0:
            raise RaftSettingsError("election_stagger_s, connection_retry_s and handshake_timeout_s must be positive")

    def _check_sizes(self) -> None:
        for name in (
            "commands_queue_max",
            "append_batch_bytes_max",
            "socket_buffer_bytes",
            "link_backlog_bytes_max",
            "segment_bytes",
            "compaction_bytes",
            "trailing_entries",
            "trailing_bytes_max",
        ):
            if getattr(self, name) <= 0:
                raise RaftSettingsError(f"{name} must be positive")
        if self.compaction_entries <= self.trailing_entries:
            raise RaftSettingsError("compaction_entries must be more than trailing_entries")
        if self.compaction_bytes <= self.trailing_bytes_max:
            raise RaftSettingsError("compaction_bytes must be more than trailing_bytes_max")


def split_address(address: str, label: str) -> tuple[str, int]:
    """Split "host:port" into (host, port). Raises RaftSettingsError, naming `label`, if the address is invalid."""
    with suppress(ValueError):
        host, port = split_host_port(address)
        if host and port:
            return host, port
    raise RaftSettingsError(f"address of {label} is {address!r}, expected host:port")


def library_options(settings: RaftSettings) -> dict[str, Any]:
    """Translate the settings to PySyncObj's options. The fixed values are based on measurements.

    Batching would delay an entry by up to one period. Forking a multi-threaded process is unsafe. A command that waited
    for a leader could reach a different one than intended. `compaction.py` decides when to compact the log.
    """
    return {
        "autoTick": False,
        "autoTickPeriod": settings.tick_period_s,
        "commandsQueueSize": settings.commands_queue_max,
        "raftMinTimeout": settings.raft_min_timeout_s,
        "raftMaxTimeout": settings.raft_max_timeout_s,
        "appendEntriesPeriod": settings.append_entries_period_s,
        "leaderFallbackTimeout": settings.leader_fallback_timeout_s,
        "connectionTimeout": settings.connection_timeout_s,
        "connectionRetryTime": settings.connection_retry_s,
        "appendEntriesUseBatch": False,
        "commandsWaitLeader": False,
        "dynamicMembershipChange": False,
        "logCompactionMinEntries": sys.maxsize,
        "logCompactionMinTime": math.inf,
        "useFork": False,
    }


def scale_for_round_trip(settings: RaftSettings, round_trip_ms: int) -> RaftSettings:
    """Return the settings with timeouts that also allow for this round trip between members."""
    timeouts = {
        name: round(getattr(settings, name) + trips * round_trip_ms / 1000, 3)
        for name, trips in ROUND_TRIPS_PER_TIMEOUT.items()
    }
    return msgspec.structs.replace(settings, round_trip_ms=round_trip_ms, **timeouts)
