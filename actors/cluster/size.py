"""The size of a cluster: how ``flashblocks scale`` changes the options, and how the next ``up`` finds it again."""

from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.placement import Placement
from flashblocks.actors.cluster.plan import ClusterOptions, ComponentPlan, OptionsError

SIZE_FILE = "size.json"
FIXED_PEER_BINARIES = ("op-node", "conductor", "batcher")
"""The external binaries that take the groups' addresses as arguments, and so cannot learn of a change."""


class ClusterSize(msgspec.Struct, frozen=True, kw_only=True):
    """The fields of `ClusterOptions` that scaling changes."""

    groups: int
    proxies: int
    rpc_nodes: int
    joining_groups: int = 0

    @classmethod
    def of(cls, options: ClusterOptions) -> ClusterSize:
        """Return the size that *options* describe."""
        return msgspec.convert(options, cls, from_attributes=True)

    @property
    def voters(self) -> int:
        """The number of groups that are configured as voters. They come first."""
        return self.groups - self.joining_groups


class StoredSize(msgspec.Struct, frozen=True, kw_only=True):
    """The content of `SIZE_FILE` in the data directory. Among the hosts' copies, the highest `revision` is current."""

    revision: int
    size: ClusterSize
    placement: Placement | None = None
    ingresses: int | None = None
    keep_blocks: int | None = None
    """Like `ingresses`, None in a file of an earlier release."""
    round_trip_ms: int = 0
    overrides: dict[str, dict[str, str]] = {}
    started_at: float = 0
    """Unix time of the ``up`` that chose the options, on multiple hosts. A host may have missed the last one."""


def resized_options(options: ClusterOptions, size: ClusterSize) -> ClusterOptions:
    """Return the options of a running cluster at another *size*. Raise `ClusterError` if it cannot have that size."""
    if size.groups != options.groups and (fixed := [name for name in FIXED_PEER_BINARIES if options.seats.get(name)]):
        raise ClusterError(f"--groups cannot change: the external {fixed[0]} learns the groups only when it starts")
    resized = _with_size(options, size, options.size_revision + 1)
    try:
        resized.check()
    except OptionsError as error:
        raise ClusterError(str(error)) from None
    return resized


def _with_size(options: ClusterOptions, size: ClusterSize, revision: int) -> ClusterOptions:
    ingresses = options.ingresses or min(1, size.rpc_nodes)  # an rpc-node needs one
    return msgspec.structs.replace(options, **msgspec.structs.asdict(size), ingresses=ingresses, size_revision=revision)


def encode_size(options: ClusterOptions, placement: Placement | None = None, started_at: float = 0) -> bytes:
    """Return the content of `SIZE_FILE` for a cluster with these *options*."""
    stored = StoredSize(
        revision=options.size_revision,
        size=ClusterSize.of(options),
        placement=placement,
        ingresses=options.ingresses,
        keep_blocks=options.keep_blocks,
        round_trip_ms=options.round_trip_ms,
        overrides=options.overrides,
        started_at=started_at,
    )
    return msgspec.json.encode(stored)


def read_stored_size(data_dir: Path) -> StoredSize | None:
    """Return the size that is stored in *data_dir*, or None. Raise `OptionsError` if it is damaged."""
    path = data_dir / SIZE_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=StoredSize)
    except FileNotFoundError, NotADirectoryError:
        return None
    except msgspec.DecodeError as error:
        raise OptionsError(f"{path} is damaged ({error}); delete it, and `up` infers the size") from None


def with_stored_size(options: ClusterOptions, stored: StoredSize) -> ClusterOptions:
    """Return *options* with the stored size."""
    if stored.ingresses is not None:
        options = msgspec.structs.replace(options, ingresses=stored.ingresses)
    return _with_size(options, stored.size, stored.revision)


def encode_settings(plan: Iterable[ComponentPlan]) -> bytes:
    """Return the file from which running components learn their current addresses; see `AddressWatcher`."""
    return msgspec.json.encode({each.actor_name: each.settings for each in plan})


def not_in(plan: Sequence[ComponentPlan], other: Sequence[ComponentPlan]) -> list[ComponentPlan]:
    """Return the components of *plan* that *other* does not have."""
    names = {each.actor_name for each in other}
    return [each for each in plan if each.actor_name not in names]


def instances_of(plan: Iterable[ComponentPlan]) -> list[str]:
    """Return the names of the groups and other instances in *plan*."""
    return sorted({each.instance for each in plan})


def describe_resize(
    started: Sequence[ComponentPlan], stopped: Sequence[ComponentPlan], remarks: Iterable[str] = ()
) -> dict[str, list[str]]:
    """Return a manager's response to a "resize" request."""
    return {"started": instances_of(started), "stopped": instances_of(stopped), "remarks": list(remarks)}
