"""The cluster a drill runs on: the named one, the only one running, or one that lives as long as the drill."""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import RunDirectory, running_clusters
from flashblocks.actors.cluster.start import start
from flashblocks.actors.component.fault_points import FAULT_POINTS_VARIABLE
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.chaos.full_disk import mount_group_disks
from flashblocks.chaos.signalling import connect_to_hosts
from flashblocks.chaos.target import DrillError

TEMPORARY_CLUSTER_NAME = "drill"
START_S_MAX = 150.0
FAR_FUTURE_S = 365 * 86_400


@contextlib.contextmanager
def drill_cluster(
    name: str | None,
    print_progress: Callable[[str], None],
    block_time_s: float = ClusterOptions().block_time_s,
    fork: str = "",
) -> Iterator[RunDirectory]:
    """The cluster to drill; one of our own, with that block time, is ended afterwards.

    Where it is to change to `fork`, it is begun as a chain that will.

    Raises DrillError when the choice is not clear.
    """
    running = running_clusters()
    if name is None and len(running) > 1:
        raise DrillError(f"several clusters are running; say which with --name: {', '.join(running)}")
    if name is not None and name not in running:
        raise DrillError(f"no cluster named {name!r} is running; start one: flashblocks up --name {name}")
    with (
        connect_to_hosts(running[name or next(iter(running))])
        if running
        else _temporary_cluster(print_progress, block_time_s, fork) as directory
    ):
        yield directory


@contextlib.contextmanager
def _temporary_cluster(print_progress: Callable[[str], None], block_time_s: float, fork: str) -> Iterator[RunDirectory]:
    """A cluster with fault points, and – where we may mount – a disk for each group."""
    print_progress("starting a cluster for the drill …")
    # Blocks every 200 ms have a tenth of the gas limit: a chain that will have them begins with a higher one.
    upgrades = {fork: int(time.time()) + FAR_FUTURE_S} if fork == "denim" else {}
    options = ClusterOptions(name=TEMPORARY_CLUSTER_NAME, page=False, block_time_s=block_time_s, upgrades=upgrades)
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flashblocks-drill-")))
        points, data = root / "points", root / "data"
        points.mkdir()
        stack.enter_context(mount_group_disks(data, options.groups))
        stack.enter_context(_set_environment_variable(FAULT_POINTS_VARIABLE, str(points)))
        started = start(options, data, time.time())
        try:
            deadline = time.monotonic() + START_S_MAX
            while not started.directory.endpoints.exists():
                errors = [event["error"] for event in started.progress.read_new() if event["event"] == "failed"]
                if errors or started.has_exited() or time.monotonic() > deadline:
                    raise DrillError(
                        f"the cluster did not start: {' '.join(errors) or with_host_problems('no answer', data)}"
                    )
                time.sleep(0.1)
            yield started.directory
        finally:
            print_progress("ending the drill's cluster …")
            started.stop()


@contextlib.contextmanager
def _set_environment_variable(name: str, value: str) -> Iterator[None]:
    """Set a variable of our own environment, which the cluster inherits, for as long as it lives."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before
