"""Finds the running cluster a command means, and reads where its components are."""

from __future__ import annotations

import argparse
import asyncio
from pathlib import Path
from typing import Any

import orjson

from flashblocks.actors.cluster.data_directory import write_atomically
from flashblocks.actors.cluster.run_directory import RunDirectory, running_clusters
from flashblocks.actors.hosts.ray_watchdog import watched_addresses
from flashblocks.cli.output import CommandError, print_notice

DEFAULT_NAME = "default"
CONTROLLER_S_MAX = 2.0


def add_name_option(parser: argparse.ArgumentParser) -> None:
    """The ``--name`` option of every command that talks to a running cluster."""
    parser.add_argument("--name", default=None, help="which cluster, when more than one is running")


def find_cluster(name: str | None) -> RunDirectory:
    """The running cluster called *name*; without a name the default one, else the only one.

    Raises `CommandError` when there is none or the choice is not clear.
    """
    running = running_clusters()
    if name is None:
        name = next(iter(running)) if len(running) == 1 else DEFAULT_NAME
        if name not in running and running:
            raise CommandError(f"several clusters are running; say which with --name: {', '.join(running)}")
    if name in running:
        return running[name]
    others = f"; running: {', '.join(running)}" if running else ""
    hint = "; a host that was booted since has lost its files: ask another one" if watched_addresses() else ""
    text = f"no cluster named {name!r} is running{others}; start one with: flashblocks up --name {name}{hint}"
    raise CommandError(text)


def load_endpoints(run: RunDirectory) -> dict[str, Any]:
    """The content of the cluster's ``endpoints.json``; raises `CommandError` while it is still starting."""
    found = _fetch_from_controller(run) or read_endpoints(run)
    if found is None:
        raise CommandError(f"the cluster {run.name!r} is still starting; try again in a moment")
    return found


def _fetch_from_controller(run: RunDirectory) -> dict[str, Any] | None:
    """On many hosts: what the keeper says now, None when nobody answers; kept as a file for those who read that."""
    state = run.read_state()
    if state is None or not state.keeper_urls:
        return None
    from flashblocks.actors.hosts.controller_client import fetch_first

    content = asyncio.run(fetch_first([f"{url}/{run.endpoints.name}" for url in state.keeper_urls], CONTROLLER_S_MAX))
    if content is None:
        print_notice("the keeper does not answer: process ids and restarts may be old")
        return None
    write_atomically(run.endpoints, content)
    found: dict[str, Any] = orjson.loads(content)
    return found


def read_endpoints(run: RunDirectory) -> dict[str, Any] | None:
    """The content of ``endpoints.json``, None as long as it is not written."""
    try:
        found: dict[str, Any] = orjson.loads(run.endpoints.read_bytes())
    except (OSError, orjson.JSONDecodeError):
        return None
    return found


def read_cluster_secret(directory: RunDirectory, found: dict[str, Any], path: str | None) -> bytes:
    """The cluster's secret, which operators' methods ask for; `named` is where the user says it is."""
    from flashblocks.chaos.target import find_secret

    secret = find_secret(found, directory.endpoints, Path(path) if path else None)
    if secret is None:
        raise CommandError(f"no secret in {path or found['jwt_secret']}; say where it is with --jwt-secret")
    return secret
