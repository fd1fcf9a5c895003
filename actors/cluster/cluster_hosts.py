"""The hosts of a multi-host cluster, for processes that do not load its whole spec."""

from __future__ import annotations

from pathlib import Path

import msgspec

from flashblocks.actors.cluster.placement import Placement
from flashblocks.actors.cluster.run_directory import SPEC_FILE


class _Spec(msgspec.Struct):
    placement: Placement
    ray_address: str
    jaeger_host: str = ""


def read_cluster_hosts(run_dir: Path) -> list[str]:
    """Return the addresses of the hosts and the head, or none if *run_dir* is that of a single-machine cluster."""
    try:
        spec = msgspec.json.decode((run_dir / SPEC_FILE).read_bytes(), type=_Spec)
    except FileNotFoundError:
        return []
    return [*spec.placement.hosts(), *filter(None, (spec.ray_address, spec.jaeger_host))]
