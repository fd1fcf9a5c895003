"""The Jaeger of a multi-host cluster, which a Ray actor runs on the head.

The actor is in the cluster's namespace, so ``down`` on any host ends it, and Ray restarts it after the head restarts.
A new Jaeger is empty, until the hosts' agents have sent it their traces again.
Jaeger listens on loopback, and `CollectorRelay` passes it the hosts' spans.
"""

from __future__ import annotations  # Ray pickles those of `HeadJaeger`, and the previous release lacks their types

import asyncio
import threading
import traceback
from collections.abc import Callable
from contextlib import nullcontext
from functools import cache
from pathlib import Path
from typing import Any

import msgspec
import structlog

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.cluster.jaeger import JAEGER, head_jaeger_ports, jaeger_program
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.external.actor import ExternalBinary, ProgramSpec, Settings
from flashblocks.actors.external.jaeger_failovers import FailoverKeeper, TraceChanges, TraceFollower
from flashblocks.actors.hosts.collector_relay import Agents, CollectorRelay
from flashblocks.actors.hosts.jaeger_history import send_history_of_hosts
from flashblocks.actors.hosts.spec import ClusterSpec

RESTART_PAUSE_S = 2.0

PollAgents = Callable[[str, Callable[[str], dict[str, Any]]], dict[str, Any]]
"""See `ray_cluster.AgentPoller.poll`."""


def head_jaeger_program(spec: ClusterSpec) -> dict[str, Any]:
    """Return the `ProgramSpec` of the cluster's Jaeger. It uses the run directory: the head has no data directory."""
    options = spec.options
    run_dir = Path(spec.run_dir)
    ports = head_jaeger_ports(spec.port_offset)
    log_path = run_dir / JAEGER / f"{JAEGER}.log"
    return jaeger_program(options.jaeger, options.jaeger_version, ports, run_dir, log_path, options.block_spans)


class HeadJaeger:
    """Runs Jaeger, and restarts it when it exits. `ray_cluster` makes this class a Ray actor."""

    def __init__(
        self,
        run_dir: str,
        program: dict[str, Any],
        poll_agents: PollAgents,
        relay: CollectorRelay | None = None,
        history_agents: Agents | None = None,
    ) -> None:
        self.has_relay = relay is not None  # Ray restarts an earlier release's actor with that release's arguments
        self._outcome = StartOutcome()
        spec = msgspec.convert(program, ProgramSpec)
        running = keep_running(Path(run_dir), spec, poll_agents, self._outcome, relay, history_agents)
        threading.Thread(target=asyncio.run, args=(running,), daemon=True).start()

    def wait_until_started(self) -> str:
        """Wait for the first start, and return why it failed, or an empty string."""
        self._outcome.is_known.wait()
        return self._outcome.error

    def stop(self) -> None:
        """Do nothing. In a rollout, Ray loads the actor class of release 0.7.0, which refers to this method."""


class StartOutcome:
    """Whether Jaeger has started, or why not."""

    def __init__(self) -> None:
        self.is_known = threading.Event()
        self.error = ""


async def keep_running(
    run_dir: Path,
    program: ProgramSpec,
    poll_agents: PollAgents,
    outcome: StartOutcome,
    relay: CollectorRelay | None,
    history_agents: Agents | None,
) -> None:
    """Run Jaeger, send it the hosts' earlier traces, and keep their failovers in it, until cancelled."""
    assert program.failover_keeper is not None
    without_keeper = msgspec.structs.replace(program, failover_keeper=None)
    settings = Settings(name=JAEGER, data_dir=str(run_dir / JAEGER / JAEGER), program=without_keeper)
    keeper = FailoverKeeper(program.failover_keeper, HostFollower(poll_agents).read_changes)
    while True:
        jaeger = ExternalBinary(settings, structlog.wrap_logger(structlog.ReturnLogger()))
        try:
            RunDirectory(run_dir.name, run_dir.parent).create()  # a reboot removes it
            await jaeger.start()
            async with relay.serving() if relay else nullcontext(), asyncio.TaskGroup() as tasks:
                outcome.is_known.set()
                tasks.create_task(keeper.run())
                if history_agents is not None:
                    tasks.create_task(send_history_of_hosts(program.failover_keeper, history_agents))
                await jaeger.run()
        except Exception as error:
            traceback.print_exc()
            outcome.error = str(error)
            outcome.is_known.set()
        finally:
            await jaeger.close()
        await asyncio.sleep(RESTART_PAUSE_S)


class HostFollower:
    """Follows the trace files of all hosts, through their agents. A host that does not respond delays nothing."""

    def __init__(self, poll_agents: PollAgents) -> None:
        self._poll_agents = poll_agents
        self._kept: dict[str, list[bytes]] = {}  # by host address
        self._in_sync: set[str] = set()

    def read_changes(self) -> TraceChanges:
        """Return the changes that the agents have reported since the last call."""
        results = self._poll_agents("read-trace-changes", lambda host: {"from_start": host not in self._in_sync})
        changes = {host: TraceChanges(*result) for host, result in results.items() if result is not None}
        self._in_sync = (self._in_sync - results.keys()) | changes.keys()
        changed = {host: each.kept for host, each in changes.items() if each.kept}
        self._kept |= changed
        kept = [b"\n".join(kind) for kind in zip(*self._kept.values(), strict=True)] if changed else []
        return TraceChanges(sum(each.new_blocks for each in changes.values()), kept)


def read_trace_changes(host: HostPaths, from_start: bool) -> tuple[int, list[bytes]]:
    """Return the `TraceChanges` of this host since the last request."""
    new_blocks, kept = _follower(host.data_dir).read_changes(from_start)
    return new_blocks, kept


@cache
def _follower(data_dir: Path) -> TraceFollower:
    return TraceFollower(data_dir)
