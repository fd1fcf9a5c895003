"""Finds the running cluster that a command refers to, and loads its endpoints and secret."""

from __future__ import annotations

import argparse
import asyncio
import os
import re
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from flashblocks.actors.cluster.endpoints import Endpoints, decode_endpoints, read_endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.ownership import find_own_cluster, is_of_another_job
from flashblocks.actors.cluster.ray_nodes import watched_addresses
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component.command_line import StoreList
from flashblocks.actors.component.urls import url_argument
from flashblocks.actors.hosts.known_clusters import fetch_endpoints
from flashblocks.actors.hosts.ray_watchdog import stopped_addresses
from flashblocks.actors.hosts.start import find_clusters, is_node_of_ray_address
from flashblocks.cli.output import CommandError, print_notice
from flashblocks.wire.durable import write_file
from flashblocks.wire.keys import Secret

if TYPE_CHECKING:
    from flashblocks.cli.disk_guard import DiskGuard

DEFAULT_NAME = "default"
NAME_BYTES_MAX = 255
RESTORE_S_MAX = 10.0
RESTORE_POLL_S = 0.1
RAY_S_MAX = 30.0


def add_name_option(parser: argparse.ArgumentParser) -> None:
    """Add the ``--name`` option shared by all commands that act on a running cluster."""
    parser.add_argument(
        "--name",
        type=parse_name,
        default=None,
        help="name of the running cluster (default: the only one, else the one named 'default')",
    )


def add_conductor_option(
    parser: argparse.ArgumentParser, what: str, default: str = "those of the running cluster"
) -> None:
    """Add the ``--conductor`` option of the commands that also work without a cluster of `up`."""
    text = f"{what}, if `up` has not started them (default: {default})"
    parser.add_argument(
        "--conductor", metavar="URL,…", action=StoreList, type=_parse_conductor_urls, default=(), help=text
    )


def _parse_conductor_urls(text: str) -> tuple[str, ...]:
    """Accept the value of `--peer-urls` too, whose entries are NAME=URL."""
    urls = tuple(dict.fromkeys(url_argument(re.sub(r"^[^=:/]*=", "", each)) for each in text.split(",")))
    if not all(is_url(url, ("http", "https")) for url in urls):
        raise argparse.ArgumentTypeError(f"expected URLs such as http://127.0.0.1:8547, got {text!r}")
    return urls


def is_url(text: str, schemes: tuple[str, str]) -> bool:
    """Return whether *text* is a URL with a host and one of these schemes."""
    try:
        url = urlsplit(text)
        (url.hostname or "").encode("idna")
        is_rejected = "ws" in schemes and bool(url.fragment)  # by the WebSocket client
        return url.scheme in schemes and bool(url.hostname) and url.port != 0 and not is_rejected
    except ValueError:
        return False


def parse_name(text: str) -> str:
    """Return a cluster's name, unless it would stand for a path outside the run root."""
    if text in ("", ".", "..") or "/" in text or len(os.fsencode(text)) > NAME_BYTES_MAX:
        raise argparse.ArgumentTypeError(f"expected the name of a cluster, got {text!r}")
    return text


def add_jwt_secret_option(parser: argparse.ArgumentParser) -> None:
    """Add the ``--jwt-secret`` option shared by all commands that call admin methods."""
    parser.add_argument(
        "--jwt-secret",
        metavar="FILE",
        help="file with the cluster's JWT secret (default: jwt.hex in its data directory)",
    )


def find_cluster(name: str | None, *, has_conductor_option: bool = False) -> RunDirectory:
    """Return the running cluster *name*. Without a name, return the default cluster, the only one, or this job's.

    Raises:
        CommandError: If there is no such cluster, or the choice is ambiguous.
    """
    running = find_clusters(name)
    if name is None and (temporary := find_own_cluster(running.values())) is not None:
        name = temporary.name
    if name is None:
        name = next(iter(running)) if len(running) == 1 else DEFAULT_NAME
        if name not in running and running:
            raise CommandError(f"several clusters are running; choose one with --name: {', '.join(running)}")
        if name in running and is_of_another_job(running[name]):
            print_notice(f"using {name}, the temporary cluster of a test or a drill that is running")
    if name in running:
        _wait_for_deleted_files(running[name])
        return running[name]
    others = f"; running: {', '.join(running)}" if running else ""
    if hint := describe_missing_ray():
        raise CommandError(f"no cluster named {name!r} is known here{others}; {hint}")
    address = " --address auto" if watched_addresses() or is_node_of_ray_address() else ""
    own = "\nFor conductors that you run yourself, pass --conductor URL." if has_conductor_option else ""
    raise CommandError(
        f"no cluster named {name!r} is running{others}; start one with: flashblocks up --name {name}{address}{own}"
    )


def describe_missing_ray() -> str:
    """Return what to do if this is a host of a Ray cluster on which Ray is not running, or else ""."""
    if not (addresses := stopped_addresses()):
        return ""
    return (
        f"Ray is not running on this host ({addresses[0]}), so a cluster on other hosts cannot be found; "
        "after a reboot, start Ray with its systemd unit or with `ray up`"
    )


def _wait_for_deleted_files(run: RunDirectory) -> None:
    """Give the supervisor time to restore the files that a cleaner of the temporary directory has deleted."""
    deadline = time.monotonic() + RESTORE_S_MAX
    while not (run.state.exists() and run.endpoints.exists()) and run.processes() and not _is_starting(run):
        if time.monotonic() > deadline:
            raise CommandError(
                f"the cluster {run.name!r} is running, but its files in {run.path} were deleted; "
                f"stop it with: flashblocks down --name {run.name}"
            )
        time.sleep(RESTORE_POLL_S)


def _is_starting(run: RunDirectory) -> bool:
    try:
        return b'"event":"ready"' not in run.progress.read_bytes()
    except OSError:
        return False


def load_endpoints(run: RunDirectory, disk: DiskGuard | None = None) -> Endpoints:
    """Return the cluster's ``endpoints.json``. Raise `CommandError` if the cluster is still starting.

    On multiple hosts this blocks, and runs an event loop of its own, so call it before starting one.
    """
    found = _fetch_from_controller(run, disk) or read_endpoints(run.endpoints)
    if found is None:
        raise CommandError(f"the cluster {run.name!r} is still starting; try again in a moment")
    return found


def _fetch_from_controller(run: RunDirectory, disk: DiskGuard | None) -> Endpoints | None:
    """Fetch ``endpoints.json`` from a multi-host cluster's controller and update the local copy.

    Return None for a single-machine cluster, or if the controller does not respond.
    """
    state = run.read_state()
    if state is None or not state.keeper_urls:
        return None
    content = fetch_endpoints(state)
    if content is None:
        print_notice("the cluster controller is not responding; pids and restart counts may be stale")
        return None
    found = decode_endpoints(content)
    if found.withheld_accounts:
        read = partial(read_endpoints, run.endpoints)
        found = found.with_keys_from(read() if disk is None else disk.call(read, lambda: None))
    if found.withheld_accounts and not (disk is not None and disk.has_timed_out):
        found = found.with_keys_from(asyncio.run(_fetch_through_ray(run.name, state.ray_address)))
    store = partial(write_file, run.endpoints, found.encode(), private=True, durable=False)
    with suppress(OSError):  # a full disk
        store() if disk is None else disk.call(store, lambda: None)
    return found


async def _fetch_through_ray(name: str, ray_address: str) -> Endpoints | None:
    """Return the controller's ``endpoints.json`` with the keys that its port withholds, or None if that fails."""
    from flashblocks.actors.operations.cluster import connect_to_agents

    try:
        async with connect_to_agents(name, ray_address) as requests:
            return decode_endpoints(await requests.ask(None, "endpoints", {}, RAY_S_MAX))
    except ClusterError as error:
        print_notice(f"the keys of the funded accounts are not on this host, and Ray did not deliver them: {error}")
        return None


def read_cluster_secret(directory: RunDirectory, found: Endpoints, path: str | None) -> Secret:
    """Return the cluster's JWT secret, which admin methods require. *path* overrides its default location."""
    from flashblocks.actors.cluster.client import find_secret

    secret = find_secret(found, directory.endpoints, Path(path) if path else None)
    if secret is None:
        raise CommandError(f"no JWT secret at {path or found.jwt_secret}; pass its path with --jwt-secret")
    return secret
