"""Partitions and slow links between groups and edge components. Each affected host applies them with `LinkRules`."""

import itertools
from collections.abc import Iterable, Sequence

import msgspec

from flashblocks.actors.cluster.net_admin import describe_missing_rights
from flashblocks.actors.cluster.placement import EDGE
from flashblocks.actors.hosts.fault_requests import forwarder_socket
from flashblocks.chaos.checking.leader_faults import SLOW_LINK
from flashblocks.chaos.faults.link_rules import Impairment
from flashblocks.chaos.faults.on_hosts import HostFault, host_faults_skip_reason, own_hosts
from flashblocks.chaos.faults.process import HANG_S, Victim, wait_until_restored
from flashblocks.chaos.history import HistoryEvent
from flashblocks.chaos.hosts import find_instances
from flashblocks.chaos.target import DrillTarget

BOTH = "partition"
INTO = "deaf"
OUT_OF = "mute"
KINDS_BY_DIRECTION = {"both": BOTH, "in": INTO, "out": OUT_OF}
CUT = Impairment(loss=1.0)
NOT_CONNECTED = "this process cannot reach the hosts' agents; run a drill or a test on the head"


class LinkFault(HostFault):
    """Impair `links`, which are pairs of a sending and a receiving instance. The instances `inside` are the victims."""

    skips_lost_hosts = True

    def __init__(
        self,
        target: DrillTarget,
        inside: Sequence[str],
        links: Iterable[tuple[str, str]],
        impairment: Impairment,
        seconds: float | None = None,
    ) -> None:
        links = list(links)
        ends = set(itertools.chain(*links))
        hosts = {entry.process.host for entry in target.endpoints().components() if entry.instance in ends}
        arguments = {"links": links, "impairment": msgspec.to_builtins(impairment), "injector_hosts": own_hosts(hosts)}
        super().__init__(target, "link", {host: {"host": host, **arguments} for host in sorted(hosts)}, seconds)
        self.victims = [Victim(instance, "", 0) for instance in inside]

    async def recovered(self, run: int) -> list[HistoryEvent]:
        """Wait until the victims are in sync again."""
        components = {entry.instance: entry.component for entry in self._target.endpoints().components()}
        components |= {group.name: "conductor" for group in self._target.groups()}
        waited = [Victim(victim.group, components.get(victim.group, "conductor"), 0) for victim in self.victims]
        return await wait_until_restored(self._target, dict.fromkeys(waited, 0), run)


class NetworkPartition(LinkFault):
    """Cut the instances `inside` off from those `outside`, by default the other groups, in one direction or both."""

    def __init__(
        self,
        target: DrillTarget,
        inside: Sequence[str],
        outside: Sequence[str] | None = None,
        kind: str = BOTH,
        hold_s: float = HANG_S,
        seconds: float | None = None,
    ) -> None:
        links, self.peers = _links_between(target, inside, outside, kind)
        super().__init__(target, inside, links, CUT, seconds)
        self.kind = kind
        self.hold_s = hold_s


class FullIsolation(LinkFault):
    """Isolate every group from all other groups."""

    kind = BOTH

    def __init__(self, target: DrillTarget, hold_s: float) -> None:
        groups = [group.name for group in target.groups()]
        super().__init__(target, groups, itertools.permutations(groups, 2), CUT)
        self.hold_s = hold_s


class SlowLink(LinkFault):
    """Impair both directions between the instances `inside` and those `outside`."""

    def __init__(
        self,
        target: DrillTarget,
        inside: Sequence[str],
        outside: Sequence[str],
        impairment: Impairment,
        hold_s: float = HANG_S,
        seconds: float | None = None,
    ) -> None:
        links, self.peers = _links_between(target, inside, outside, BOTH)
        super().__init__(target, inside, links, impairment, seconds)
        delay_ms, loss, mbit = msgspec.structs.astuple(impairment)
        effects = {"+{:g} ms": delay_ms, "{:g}% loss": 100 * loss, "{:g} Mbit/s": mbit}
        self.kind = f"{SLOW_LINK} ({', '.join(text.format(size) for text, size in effects.items() if size)})"
        self.hold_s = hold_s


def parse_impairment(delay_ms: float, loss: float, mbit: float | None) -> Impairment:
    """Return the impairment of a slow link. Raises ValueError unless these are numbers that make one."""
    try:
        values = {"delay_ms": float(delay_ms), "loss": float(loss), "mbit": None if mbit is None else float(mbit)}
        impairment = msgspec.convert(values, Impairment)
    except (TypeError, ValueError, msgspec.ValidationError) as error:
        raise ValueError(f"delay_ms, loss (0 to 1) or mbit is invalid: {error}") from None
    if impairment.loss == 1:
        raise ValueError("a link that loses every packet is cut; use `partition`, or a `loss` such as 0.01 for 1%")
    if impairment == Impairment():
        raise ValueError("a slow link needs `delay_ms`, `loss` or `mbit`")
    return impairment


def _links_between(
    target: DrillTarget, inside: Sequence[str], outside: Sequence[str] | None, kind: str
) -> tuple[list[tuple[str, str]], tuple[str, ...]]:
    """Return the links between two sides, and `Fault.peers`."""
    others = [group.name for group in target.groups() if group.name not in inside]
    outside = others if outside is None else outside
    outgoing, incoming = list(itertools.product(inside, outside)), list(itertools.product(outside, inside))
    edge = find_instances(target.endpoints(), [EDGE])
    names = dict.fromkeys(EDGE if name in edge and set(edge) <= set(outside) else name for name in outside)
    peers = () if set(outside) == set(others) else tuple(names)
    return {BOTH: outgoing + incoming, INTO: incoming, OUT_OF: outgoing}[kind], peers


def partition_skip_reason(target: DrillTarget | None) -> str | None:
    """Return why the links of a cluster, or of this machine, cannot be faulted. A host checks its rights later."""
    if target is not None and target.endpoints().hosts:
        is_connected = forwarder_socket(target.endpoints_path).exists()
        return host_faults_skip_reason(target) or (None if is_connected else NOT_CONNECTED)
    return describe_missing_rights()
