"""Selection of the cluster for a drill: the named one, the only running one, or a temporary one."""

import contextlib
import os
import signal
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType

import msgspec

from flashblocks.actors.cluster.ownership import ATTACHED_VARIABLE, become_owner, find_own_cluster, is_of_another_job
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import AlreadyRunning, RunDirectory, running_clusters
from flashblocks.actors.cluster.storage.data_directory import prepare_data_directory
from flashblocks.actors.component import real_time as time
from flashblocks.actors.component.fault_points import FAULT_POINTS_VARIABLE
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.hosts.signalling import connect_to_hosts
from flashblocks.actors.hosts.start import rediscover_clusters
from flashblocks.actors.local.start import LocalClusterHandle, start
from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checked_block import START_S_MAX
from flashblocks.chaos.drills.state_sync import wait_until_pruned
from flashblocks.chaos.faults.full_disk import mount_group_disks
from flashblocks.chaos.observers import OBSERVERS
from flashblocks.chaos.target import DrillError, DrillTarget
from flashblocks.chaos.temporary_directory import DATA_DIRECTORY, temporary_directory
from flashblocks.chaos.turns import Turn

TEMPORARY_CLUSTER_NAME = "drill"
FAR_FUTURE_S = 365 * 86_400
KEEP_BLOCKS = 64
PRUNED_CHAIN_AGE_S = 3_600


@contextlib.contextmanager
def drill_cluster(
    name: str | None,
    print_progress: Callable[[str], None],
    block_time_s: float = ClusterOptions().block_time_s,
    fork: str = "",
    pruned: bool = False,
    dev: bool = False,
) -> Iterator[Chain]:
    """Yield the cluster to run drills on, starting a temporary one if `choose_cluster` finds none.

    A temporary cluster has the block time `block_time_s`, is configured so that it can later activate the upgrade
    `fork`, has deleted its first blocks if `pruned`, is a development chain if `dev`, and is stopped on exit. Inside
    the context, SIGTERM acts like Ctrl-C.

    Raises:
        DrillError: If the named cluster is not running, or several are running and none is named.
    """
    chosen = choose_cluster(name)
    if chosen is not None:
        print_progress(f"using the running cluster {chosen.name}")
    with (
        sigterm_as_sigint(),
        contextlib.nullcontext(chosen)
        if chosen is not None
        else _temporary_cluster(print_progress, block_time_s, fork, pruned, dev) as directory,
        open_chain(directory) as chain,
    ):
        if chosen is None:  # until its first flashblock, a killed leader's successor is traced as the chain's start
            chain.wait_until_healthy(START_S_MAX)
        yield chain


def choose_cluster(name: str | None) -> RunDirectory | None:
    """Return the named cluster, or else the only one. Return None if all that run are other jobs' temporary ones.

    Raises:
        DrillError: If the named cluster is not running, or several are running and none is named.
    """
    rediscover_clusters()
    running = running_clusters()
    name = os.environ.get(ATTACHED_VARIABLE) if name is None else name
    if name is not None:
        if name not in running:
            raise DrillError(f"no cluster named {name!r} is running; start one: flashblocks up --name {name}")
        return running[name]
    # A cluster has no state for a moment at its start and at its end, and may then be anybody's.
    started = [each for each in running.values() if each.read_state() is not None]
    if all(map(is_of_another_job, started)):
        return None
    if (chosen := started[0] if len(running) == 1 else find_own_cluster(started)) is None:
        raise DrillError(f"several clusters are running; select one with --name: {', '.join(running)}")
    return chosen


@contextlib.contextmanager
def open_chain(directory: RunDirectory) -> Iterator[Chain]:
    """Yield the `Chain` of a running cluster, connected to its remote hosts if it has any."""
    with connect_to_hosts(directory) as reached:
        target = DrillTarget(reached.endpoints)
        endpoints = DrillTarget(directory.endpoints).endpoints()  # with the hosts' own pids
        chain = Chain(directory.name, msgspec.to_builtins(endpoints), target, OBSERVERS, Turn(directory))
        with contextlib.closing(chain):
            yield chain


@contextlib.contextmanager
def sigterm_as_sigint() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that a drill still saves its results, and ends after its cleanup."""
    if threading.current_thread() is not threading.main_thread():  # only the main thread can handle signals
        yield
        return

    def interrupt(_: int, frame: FrameType | None) -> None:
        handler = signal.getsignal(signal.SIGINT)  # asyncio installs its own; a shell's background job has none
        (handler if callable(handler) else signal.default_int_handler)(signal.SIGINT, frame)

    is_detached = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN  # as under `nohup`
    numbers = [signal.SIGTERM] if is_detached else [signal.SIGTERM, signal.SIGHUP]
    before = {number: signal.signal(number, interrupt) for number in numbers}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


@contextlib.contextmanager
def _temporary_cluster(
    print_progress: Callable[[str], None], block_time_s: float, fork: str, pruned: bool, dev: bool
) -> Iterator[RunDirectory]:
    """Run a temporary cluster with fault points and, if mounting is permitted, a separate disk for each group."""
    print_progress("starting a temporary cluster for the drill …")
    # Denim's 200 ms blocks get a tenth of the gas limit, so a chain that will activate it starts with a higher limit.
    upgrades = {fork: int(time.time()) + FAR_FUTURE_S} if fork == "denim" else {}
    options = ClusterOptions(
        name=TEMPORARY_CLUSTER_NAME, page=False, block_time_s=block_time_s, upgrades=upgrades, rewindable=dev
    )
    with contextlib.ExitStack() as stack:
        root = stack.enter_context(temporary_directory())
        points = root / "points"
        data = root / DATA_DIRECTORY
        points.mkdir()
        stack.enter_context(mount_group_disks(data, options.groups))
        stack.enter_context(_set_environment_variable(FAULT_POINTS_VARIABLE, str(points)))
        if pruned:
            options = _prepare_pruned_chain(options, data, print_progress)
        with _running(options, data) as directory:
            try:
                print_progress(f"using the temporary cluster {directory.name}")
                yield directory
            finally:
                print_progress("stopping the drill's cluster …")


def _prepare_pruned_chain(options: ClusterOptions, data: Path, print_progress: Callable[[str], None]) -> ClusterOptions:
    """Run a chain from the past, whose blocks are finalized at once, until it prunes. Return the options to resume."""
    print_progress("building blocks until the first ones are pruned …")
    options = msgspec.structs.replace(options, keep_blocks=KEEP_BLOCKS)
    prepare_data_directory(data, options, int(time.time()) - PRUNED_CHAIN_AGE_S)
    with _running(options, data) as directory, open_chain(directory) as chain:
        chain.loop.run(wait_until_pruned(chain.target, START_S_MAX))
    return msgspec.structs.replace(options, skip_gap_before=int(time.time()))


@contextlib.contextmanager
def _running(options: ClusterOptions, data: Path) -> Iterator[RunDirectory]:
    started = _start(options, data)
    try:
        deadline = time.monotonic() + START_S_MAX
        while not started.directory.endpoints.exists():
            errors = [event["error"] for event in started.progress.read_new() if event["event"] == "failed"]
            if errors or started.has_exited() or time.monotonic() > deadline:
                raise DrillError(
                    f"the cluster did not start: {' '.join(errors) or with_host_problems('no response', data)}"
                )
            time.sleep(0.1)
        yield started.directory
    finally:
        started.stop()


def _start(options: ClusterOptions, data: Path) -> LocalClusterHandle:
    try:
        return start(options, data, time.time(), owner=become_owner())
    except AlreadyRunning:  # another drill's
        options = msgspec.structs.replace(options, name=f"{options.name}-{os.getpid()}")
        return start(options, data, time.time(), owner=become_owner())


@contextlib.contextmanager
def _set_environment_variable(name: str, value: str) -> Iterator[None]:
    """Temporarily set an environment variable in this process, so that the cluster inherits it."""
    before = os.environ.get(name)
    os.environ[name] = value
    try:
        yield
    finally:
        if before is None:
            del os.environ[name]
        else:
            os.environ[name] = before
