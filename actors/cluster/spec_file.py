"""The file with a multi-host cluster's spec, for processes that need only the hosts in it."""

from pathlib import Path

import msgspec

from flashblocks.actors.cluster.placement import Placement

SPEC_FILE = "order.json"


class _Spec(msgspec.Struct):
    placement: Placement
    ray_address: str
    jaeger_host: str = ""


def read_cluster_hosts(run_dir: Path) -> list[str]:
    """Return the addresses of the hosts and the head, or none if *run_dir* is that of a single-machine cluster."""
    try:
        spec = msgspec.json.decode((run_dir / SPEC_FILE).read_bytes(), type=_Spec)
    except OSError, msgspec.DecodeError:
        return []
    return [*spec.placement.hosts(), *filter(None, (spec.ray_address, spec.jaeger_host))]
