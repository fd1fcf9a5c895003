"""The fields of a component's status that commands, operations and drills read."""

from contextlib import suppress
from typing import Any

import msgspec

from flashblocks.actors.component.version import Version
from flashblocks.conductor.health import UnhealthyReason


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A conductor's Raft member. op-conductor reports none, so the defaults describe a member without problems."""

    role: str = ""
    leader: str | None = ""  # None while the member knows no leader
    voter: bool = True
    fault: str | None = None
    rejoining: bool = False
    connected: list[str] | None = None  # None unless the member is running
    incompatible: dict[str, str] = {}  # the reasons, by peer
    certificate_authority: str = ""
    outdated_links: list[str] = []
    round_trip_ms: int | None = None  # measured, to the most distant voter
    round_trip_override_ms: int = 0
    stall_ms: int = 0
    election_timeout_ms: int = 0


class Failover(msgspec.Struct, frozen=True, kw_only=True):
    """A conductor's summary of how it took over."""

    epoch: int
    cause: str
    failed_component: str
    reason: str
    to: str
    took_ms: float
    steps_ms: dict[str, float]
    trace_id: str


class LastWarning(msgspec.Struct, frozen=True):
    """The latest warning or error in a component's log."""

    text: str
    age_s: float


class Upstream(msgspec.Struct, frozen=True):
    """A websocket-proxy's link to a conductor."""

    connected: bool


class Status(msgspec.Struct, frozen=True, kw_only=True):
    """The status of any component. A field has its default if that component, or its release, does not report it."""

    raw: dict[str, Any] = {}  # the complete response
    component: str = ""
    name: str = ""
    version: Version | None = None
    role: str = ""
    health: str | int | None = None  # rollup-boost reports an HTTP status
    health_detail: str = ""
    epoch: int = 0
    number: int | None = None
    index: int | None = None
    switches: dict[str, Any] = {}
    last_warning: LastWarning | None = None
    # conductor
    active: bool = False
    healthy: bool | None = None  # op-conductor gives no reason
    readiness: str = ""
    link_was_slow: bool = False
    leader: str | None = None
    owner: str = ""
    publishing: bool = False
    sealed: int | None = None
    rewind_count: int | None = None
    clock_ahead_s: float = 0.0  # of the majority's time
    clock_disagreement_s: float = 0.0  # that no majority decides
    forks: str = ""
    problems: list[str] = []
    edge_problems: list[str] = []
    stays_because: str | None = None  # of a leader that is unhealthy, or withholds its claim
    last_failover: Failover | None = None
    raft: RaftStatus = msgspec.field(default_factory=RaftStatus)
    raft_peers: list[str] = []
    raft_joining_peers: list[str] = []
    # op-node
    timestamp: int | None = None
    clock_offset_s: int = 0
    # execution clients and rpc-node
    syncing: bool = False
    highest_block: int | None = None
    state_sync_percent: int | None = None
    state_sync_bytes: int | None = None
    state_sync_block: int | None = None
    missing_history_blocks: int = 0
    # websocket-proxy
    ready: bool | None = None
    upstreams: list[Upstream] = []
    # ingress
    targets: dict[str, Any] = {}  # by URL

    @property
    def is_external(self) -> bool:
        """Whether the status is that of an external binary, and so has only a few fields."""
        return not self.component

    @property
    def is_lagging(self) -> bool:
        """Whether a conductor reports that its group is behind the committed chain."""
        return self.health == UnhealthyReason.LAGGING.name.lower()

    @property
    def is_switched_off(self) -> bool:
        """Whether an operator has paused or stopped a conductor."""
        return "paused" in self.switches or "stopped" in self.switches

    @property
    def execution_mode(self) -> str:
        """The execution mode that an operator has set on a rollup-boost."""
        return str(self.switches.get("execution_mode", "enabled"))


NO_STATUS = Status()
"""Takes the place of a missing status where that means the same as one without fields."""


_FIELD_TYPES = {field.name: field.type for field in msgspec.structs.fields(Status) if field.name != "raw"}


def parse_status(response: object) -> Status | None:
    """Return the status in a component's response, or None if the response is not an object.

    A field that is null, or has another type in that component or its release, keeps its default.
    """
    if not isinstance(response, dict):
        return None
    fields = {}
    for name in response.keys() & _FIELD_TYPES.keys():
        with suppress(msgspec.ValidationError):
            fields[name] = msgspec.convert(response[name], _FIELD_TYPES[name])
    return Status(raw=response, **fields)
