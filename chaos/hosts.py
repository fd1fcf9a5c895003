"""A cluster's hosts as the chaos API shows them. On one machine, each group and the edge stand for a host."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.placement import EDGE


@dataclass(frozen=True)
class Host:
    """A host that runs components. Its `name` is its address, or on one machine that of its group, or ``edge``."""

    name: str
    instances: tuple[str, ...] = field(compare=False)
    """The groups and edge components that it runs, such as ``sequencer-0`` or ``proxy-0``."""


def list_hosts(endpoints: Endpoints) -> list[Host]:
    """Return the hosts that run components, the groups' first."""
    groups = {group.name for group in endpoints.groups}
    by_host: dict[str, dict[str, None]] = {}
    for instance, _, process in endpoints.components():
        name = process.host if endpoints.hosts else instance if instance in groups else EDGE
        by_host.setdefault(name, {})[instance] = None
    return [Host(name, tuple(instances)) for name, instances in by_host.items()]


def find_instances(endpoints: Endpoints, names: Iterable[str]) -> list[str]:
    """Return the instances that these names of hosts, groups and edge components stand for. Raises ValueError."""
    known: dict[str, Iterable[str]] = {each.instance: [each.instance] for each in endpoints.components()}
    known |= {host.name: host.instances for host in list_hosts(endpoints)}
    known[EDGE] = [each.name for processes in endpoints.edge().values() for each in processes]
    found: list[str] = []
    for name in names:
        if name not in known:
            is_head = name in ("head", endpoints.ray_address.rpartition(":")[0]) and endpoints.hosts
            problem = "Ray's head runs no component" if is_head else f"no host, group or edge component named {name!r}"
            raise ValueError(f"{problem}; choose from {', '.join(known)}")
        found += known[name]
    return list(dict.fromkeys(found))


def describe_instances(hosts: Mapping[str, str]) -> str:
    """Name instances with their hosts, which are empty on one machine: ``sequencer-1 (host 10.0.0.3)``."""
    by_host: dict[str, list[str]] = {}
    for instance, host in hosts.items():
        by_host.setdefault(host, []).append(instance)
    return ", ".join(", ".join(names) + (f" (host {host})" if host else "") for host, names in by_host.items())
