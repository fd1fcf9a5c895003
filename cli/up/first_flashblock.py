"""How ``flashblocks up`` waits for a cluster's first flashblock, and explains why there is none."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.plan import ClusterOptions, ComponentPlan
from flashblocks.actors.cluster.preparation import PREPARING_EVENT, extend_deadline
from flashblocks.actors.cluster.ray_environment import HOST_DIRECTORY
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.hosts.spec import ClusterSpec
from flashblocks.actors.hosts.start import MultiHostClusterHandle
from flashblocks.actors.local.start import LaunchSpec, LocalClusterHandle
from flashblocks.cli.output import CommandError, print_notice
from flashblocks.cli.up.start_progress import FirstFlashblockDetector, StartProgress, progress_events
from flashblocks.http_proxy import add_cluster_hosts
from flashblocks.wire.durable import make_directory, write_file

if TYPE_CHECKING:
    from flashblocks.cli.status.view import StreamView

READY_S_MAX = 200.0
FIRST_FLASHBLOCK_S_MAX = 60.0
"""Counted from the last progress of a client that is syncing."""
DIAGNOSIS_AFTER_S = 3.0
"""An ordinary start has elected a leader and built a block within this time, so its steps are not reported."""
DIAGNOSIS_PERIOD_S = 5.0
POLL_S = 1.0
FAILED_START_LOG = f"{HOST_DIRECTORY}/failed-start.log"
"""Outlasts the run directory and a temporary data directory, which a failed start removes."""

ClusterHandle = LocalClusterHandle | MultiHostClusterHandle


class StartFailed(CommandError):
    """The cluster did not start, and has published no flashblock."""


def read_launched(directory: RunDirectory) -> tuple[ClusterOptions, list[ComponentPlan]]:
    """Return the options and the plan that a cluster runs with, which its data directory has had a say in."""
    if directory.is_multi_host():
        spec = msgspec.json.decode((directory.path / SPEC_FILE).read_bytes(), type=ClusterSpec)
        return spec.options, spec.plan()
    launched = msgspec.json.decode(directory.options.read_bytes(), type=LaunchSpec)
    return launched.options, launched.plan


async def wait_for_first_flashblock(
    cluster: ClusterHandle, stream: StreamView, show: Callable[[str], None], wait_s: int, resumed: bool
) -> tuple[float | None, list[str]]:
    """Print progress until all components are serving, then wait for the first flashblock.

    Returns:
        Its arrival time, and remarks on the options and the operator switches. The time is None if switches may be
        holding back the stream: the cluster must then keep running, so that the operator can clear them.

    Raises:
        StartFailed: With the component that blocks the start, and its reason.
    """
    directory = cluster.directory
    log_dir = _log_dir(directory)
    progress = StartProgress(show)
    first: asyncio.Task[float] | None = None
    try:
        try:
            async with asyncio.timeout(READY_S_MAX + wait_s) as deadline:
                async for event in progress_events(cluster):
                    progress.add(event)
                    if event["event"] == PREPARING_EVENT:
                        extend_deadline(deadline, READY_S_MAX + wait_s)
                    if event["event"] == "actors-created":
                        first = asyncio.create_task(_first_flashblock(_stream_urls(directory), stream, resumed))
                    if event["event"] == "failed":
                        raise CommandError(f"the cluster failed to start: {event['error']}")
                    if event["event"] == "ready":
                        break
        except TimeoutError:
            text = f"the cluster did not start in time; {progress.summary()}; logs: {log_dir}"
            raise CommandError(with_host_problems(text, log_dir)) from None
        assert first is not None
        at, switches = await _watch_start(cluster, first, resumed)
    except CommandError as error:
        for note in progress.notes:
            print_notice(note)
        _keep_traceback(cluster.log.read())
        raise error if first is not None and first.done() else StartFailed(str(error)) from None
    finally:
        if first is not None:
            first.cancel()
    return at, [*progress.notes, *switches]


async def _first_flashblock(urls: list[str], stream: StreamView, resumed: bool) -> float:
    from flashblocks.cli.stream import SeenFlashblock, follow_stream

    add_cluster_hosts(urls)  # there is no endpoints.json yet
    first = FirstFlashblockDetector(resumed)
    async with aclosing(follow_stream(urls)) as seen:
        async for event in seen:
            stream.add(event)
            if isinstance(event, SeenFlashblock) and (at := first.on_flashblock(event.epoch, event.at)) is not None:
                return at
    raise AssertionError("the stream never ends")


async def _watch_start(
    cluster: ClusterHandle, first: asyncio.Task[float], resumed: bool
) -> tuple[float | None, list[str]]:
    """Wait for *first*, and meanwhile report what the chain is waiting for. Return its time and the switches."""
    if not resumed and (await asyncio.wait([first], timeout=DIAGNOSIS_AFTER_S))[0]:
        return first.result(), []
    from flashblocks.actors.cluster.catch_up import CatchUpDeadline
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.cli.status.diagnosis import describe_blocker, find_blocker, find_voters, is_advancing
    from flashblocks.cli.status.snapshot import take_snapshot
    from flashblocks.cli.status.switches import describe_halt, describe_switches, describe_unused_builder

    directory = cluster.directory
    client = ClusterClient(directory.endpoints)
    deadline = CatchUpDeadline(client, FIRST_FLASHBLOCK_S_MAX)
    report_at = time.monotonic() + (DIAGNOSIS_AFTER_S if resumed else 0)
    reported = None
    try:
        while True:
            endpoints = read_endpoints(directory.endpoints)
            if endpoints is None or cluster.has_exited():
                raise CommandError(with_host_problems("the cluster exited during startup"))
            snapshot = await take_snapshot(client, endpoints)
            switches = describe_switches(snapshot)
            if cause := describe_halt(snapshot) or describe_unused_builder(snapshot):
                return None, switches + cause
            if (
                switches and not snapshot.is_sequencing
            ):  # the stream may only be replaying the flashblocks of a halted chain
                await asyncio.sleep(POLL_S)
            elif (await asyncio.wait([first], timeout=POLL_S))[0]:
                return first.result(), switches
            has_expired = await deadline.has_expired()
            if has_expired or time.monotonic() >= report_at:
                blocker = find_blocker(snapshot, await find_voters(client, snapshot), time.time())
                if has_expired:
                    break
                if blocker != reported:
                    print_notice(f"waiting for {blocker}")
                    reported = blocker
                    report_at = time.monotonic() + DIAGNOSIS_PERIOD_S
        if switches:
            return None, [*switches, f"no flashblock within {FIRST_FLASHBLOCK_S_MAX:.0f} s, maybe because of them"]
        if isinstance(cluster, MultiHostClusterHandle):
            # This host may only be unable to reach a cluster that is healthy on its own hosts.
            cluster.detach()
            is_reachable = snapshot.leader is not None or snapshot.has_responding_proxy
            if not is_reachable or await is_advancing(client, snapshot):
                raise CommandError(format_unreachable_stream(directory.name, _stream_urls(directory)))
    except ClusterError:  # endpoints.json is gone
        raise CommandError(with_host_problems("the cluster exited during startup")) from None
    finally:
        await client.close()
    still_running = "; the cluster is still running" if cluster.detached else ""
    raise CommandError(
        f"timed out waiting for the first flashblock, because of {describe_blocker(blocker, endpoints.data_dir)}; "
        f"logs: {endpoints.log_dir}{still_running}"
    )


def _stream_urls(directory: RunDirectory) -> list[str]:
    return [each.addresses.ws for each in read_launched(directory)[1] if each.component == "websocket-proxy"]


def _log_dir(directory: RunDirectory) -> str:
    state = directory.read_state()
    return f"{state.data_dir}/logs" if state is not None else "gone"


def _keep_traceback(log: bytes) -> None:
    """Save the log of a failed start if it has a traceback, and say where. Print a log that cannot be saved."""
    if b"Traceback" in log:
        try:
            path = Path(FAILED_START_LOG).expanduser()
            make_directory(path.parent)
            write_file(path, log, private=True)
            print_notice(f"the log of this start, with a traceback, is in {path}")
        except OSError, RuntimeError:  # RuntimeError: the user has no home directory
            print_notice(log.decode(errors="replace"))


def format_unreachable_stream(name: str, urls: list[str]) -> str:
    """Return the error message for a serving multi-host cluster whose stream this host cannot reach."""
    return (
        f"all components are serving, but this host received no flashblock within {FIRST_FLASHBLOCK_S_MAX:.0f} s from "
        f"{' or '.join(urls)}: check the firewall. The cluster is still running; inspect it on one of its hosts "
        f"with: flashblocks status --name {name}\nStop it with: flashblocks down --name {name}"
    )
