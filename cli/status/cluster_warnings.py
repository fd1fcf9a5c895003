"""Problems of a cluster that do not stop its chain, for ``up`` and ``status``."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.hosts.ray_probe import Mode, probe_server
from flashblocks.wire.forwarded_for import is_loopback
from flashblocks.wire.host_port import split_host_port

if TYPE_CHECKING:
    from flashblocks.actors.cluster.status import Status
    from flashblocks.cli.status.snapshot import Snapshot

CLOCK_WARNING_S = 0.5
STALL_WARNING_MS = 150
PUBLIC_KEYS_NOTICE = "the funded accounts' keys are public; do not use them for anything of value"
REPLACE_SECRETS = (
    "replace Ray's token before `ray up`, and run `flashblocks rotate-secrets` after `flashblocks up`; "
    "see docs/runbooks/maintenance.md#encrypt-rays-connections"
)


def describe_warnings(directory: RunDirectory, endpoints: Endpoints) -> list[str]:
    """Return a line for each of the supervisor's warnings, and for logs and traces that cannot be written."""
    return [f"WARNING: {text}" for text in _find_warnings(directory, endpoints)]


def describe_public_keys(endpoints: Endpoints) -> list[str]:
    """Return a line if a multi-host chain funds accounts from which any client can spend."""
    return [f"WARNING: {PUBLIC_KEYS_NOTICE}"] if endpoints.hosts and endpoints.has_public_keys else []


def describe_clock_warnings(snapshot: Snapshot) -> list[str]:
    """Return a line for each group whose clock differs from the majority's, or one line if there is no majority."""
    statuses = (snapshot.status(group, "conductor") for group in snapshot.endpoints.groups)
    disagreement_s = max((each.clock_disagreement_s for each in statuses if each is not None), default=0.0)
    if disagreement_s > CLOCK_WARNING_S:
        return [
            f"WARNING: the groups' clocks differ by {disagreement_s:.1f} s, and no majority shows which is wrong; "
            "synchronize all of them with chrony or systemd-timesyncd"
        ]
    lines = []
    for group in snapshot.endpoints.groups:
        status = snapshot.status(group, "conductor")
        if status is not None and abs(status.clock_ahead_s) > CLOCK_WARNING_S:
            host = f" on {group.conductor.host}" if group.conductor.host else ""
            effect = ", so the group does not lead" if status.health == "wrong_clock" else ""
            lines.append(
                f"WARNING: the clock of {group.name}{host} is {abs(status.clock_ahead_s):.1f} s "
                f"{'ahead of' if status.clock_ahead_s > 0 else 'behind'} the majority's{effect}; "
                "synchronize it with chrony or systemd-timesyncd"
            )
    return lines


def describe_stalls(snapshot: Snapshot) -> list[str]:
    """Return a line if conductors are starved of CPU."""
    statuses = {group.name: snapshot.status(group, "conductor") for group in snapshot.endpoints.groups}
    stalls_ms = {name: each.raft.stall_ms for name, each in statuses.items() if each is not None}
    starved = [name for name, stall_ms in stalls_ms.items() if stall_ms >= STALL_WARNING_MS]
    if not starved:
        return []
    return [
        f"WARNING: {', '.join(starved)}: starved of CPU, with stalls of up to {max(stalls_ms.values())} ms; "
        "flashblocks are late, and hangs are detected later"
    ]


def describe_leadership_warnings(snapshot: Snapshot) -> list[str]:
    """Return a line for each port that the edge cannot reach, and one that says why an unhealthy leader stays."""
    return [
        f"WARNING: {group.name}: {sentence}"
        for group in snapshot.endpoints.groups
        if (status := snapshot.status(group, "conductor")) is not None
        for sentence in (*status.edge_problems, *describe_stay(status))
    ]


def describe_stay(status: Status) -> list[str]:
    """Return a sentence if this conductor keeps the leadership although it cannot serve well."""
    return [f"it remains the leader, because {status.stays_because}"] if status.stays_because else []


def describe_ray_head(address: str) -> list[str]:
    """Return a line if the Ray head of a multi-host cluster is down, or does not encrypt. No disk is used."""
    if not address:
        return []
    mode = probe_server(address)
    if mode is None:
        return [
            f"WARNING: the Ray head at {address} is not responding, so Ray cannot restart an actor that fails; "
            "start Ray there with its systemd unit or with `ray up`"
        ]
    if mode is Mode.PLAIN and not is_loopback(split_host_port(address)[0]):
        return [
            "WARNING: Ray's connections are not encrypted, so its token, jwt.hex and raft-password cross the network "
            f"in clear text. To encrypt them, run `flashblocks down --stop-ray`. Then {REPLACE_SECRETS}"
        ]
    return []


def _find_warnings(directory: RunDirectory, endpoints: Endpoints) -> Iterator[str]:
    with suppress(OSError):
        yield from directory.warnings.read_text().splitlines()
    if endpoints.hosts:
        return
    for kind, paths in (("logs", [Path(endpoints.log_dir)]), ("traces", Path(endpoints.data_dir).glob("*/*/traces"))):
        if problem := next(filter(None, map(_write_problem, paths)), ""):
            yield f"{kind} are being lost, because {problem}"


def _write_problem(directory: Path) -> str:
    path = directory
    try:
        with tempfile.TemporaryFile(dir=directory, buffering=0) as probe:
            probe.write(b"\n")
        for path in directory.glob("*.jsonl"):
            with suppress(FileNotFoundError), open(os.open(path, os.O_WRONLY | os.O_NONBLOCK), "wb", 0) as file:
                file.write(b"")
    except OSError as error:
        return f"{path} cannot be written: {error.strerror}"
    return ""
