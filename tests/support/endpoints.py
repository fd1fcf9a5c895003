"""Builds ``endpoints.json`` and snapshots of a cluster from the few keys that a test cares about."""

import msgspec

from flashblocks.actors.cluster.endpoints import Endpoints, Group
from flashblocks.actors.cluster.ray_actor import format_pid_file
from flashblocks.actors.cluster.run_directory import PID_FILES_DIRECTORY
from flashblocks.actors.cluster.status import parse_status
from flashblocks.actors.component.processes import is_alive
from flashblocks.cli.status.snapshot import Snapshot

DEFAULTS = {
    "name": "default",
    "chain_id": 901,
    "block_time_s": 2,
    "flashblock_time_ms": 200,
    **dict.fromkeys(("rpc", "page", "jaeger", "genesis_hash")),
    **dict.fromkeys(("stream", "accounts", "groups", "proxies", "rpc_nodes", "ingress", "others"), ()),
    **dict.fromkeys(("data_dir", "log_dir", "genesis", "jwt_secret"), "/nonexistent"),
}


def make_endpoints(**keys) -> Endpoints:
    return msgspec.convert(DEFAULTS | keys, Endpoints)


def write_endpoints(path, **keys):
    """Write the file and, beside it, the pid files of its running processes. Return its path."""
    endpoints = make_endpoints(**keys)
    record_components(path, *filter(is_alive, endpoints.pids().values()))
    path.write_bytes(endpoints.encode())
    return path


def record_components(endpoints_path, *pids):
    """Write the pid files without which no fault signals these processes."""
    for pid in pids:
        (pid_dir := endpoints_path.with_name(PID_FILES_DIRECTORY)).mkdir(exist_ok=True)
        (pid_dir / f"test.{pid}").write_text(format_pid_file(pid, serving=True))


def make_group(name, **actors) -> Group:
    return msgspec.convert({"name": name, "actors": actors}, Group)


def make_snapshot(cluster, taken_at=0.0) -> Snapshot:
    """Convert a cluster in the form of ``status --json``, where each component's entry has its `status`."""
    endpoints = make_endpoints(**cluster)
    entries = [entry for group in cluster.get("groups", ()) for entry in group["actors"].values()]
    entries += [entry for key in ("proxies", "rpc_nodes", "ingress") for entry in cluster.get(key, ())]
    pairs = zip(endpoints.components(), entries, strict=True)
    return Snapshot(endpoints, {each.actor_name: parse_status(entry["status"]) for each, entry in pairs}, taken_at)
