"""The names of a cluster's components by their URLs, for spans and logs. Settings have only the URLs."""

from functools import lru_cache
from pathlib import Path

import msgspec

from flashblocks.actors.component import fault_times
from flashblocks.actors.component.endpoints_file import ENDPOINTS_FILE


class _Process(msgspec.Struct):
    name: str = ""
    rpc: str = ""
    http: str = ""


class _Group(msgspec.Struct):
    name: str
    actors: dict[str, _Process]


class _Endpoints(msgspec.Struct):
    """The part of ``endpoints.json`` that has the peers of an rpc-node or an ingress."""

    groups: list[_Group]
    ingress: list[_Process]


def find_peer_name(url: str) -> str | None:
    """Return a name such as ``sequencer-0/builder`` or ``ingress-0``, or None outside this process's cluster."""
    if (run_dir := fault_times.own_run_dir()) is None:
        return None
    path = run_dir / ENDPOINTS_FILE
    try:
        return _read_names(path, path.stat().st_mtime_ns).get(url)
    except OSError, msgspec.DecodeError:
        return None


@lru_cache(1)
def _read_names(path: Path, _modified_at_ns: int) -> dict[str, str]:
    endpoints = msgspec.json.decode(path.read_bytes(), type=_Endpoints)
    found = {ingress.http: ingress.name for ingress in endpoints.ingress}
    for group in endpoints.groups:
        found |= {process.rpc: f"{group.name}/{component}" for component, process in group.actors.items()}
    return found
