"""``flashblocks jaeger demo``: start a cluster with Jaeger, kill its leader under load, and link to the traces."""

import asyncio
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.jaeger import JAEGER, find_jaeger
from flashblocks.actors.cluster.plan import ClusterOptions
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.hosts.start import find_clusters
from flashblocks.actors.local.start import LocalClusterHandle, start
from flashblocks.chaos.drill_cluster import open_chain, sigterm_as_sigint
from flashblocks.cli.discovery import DEFAULT_NAME, load_endpoints
from flashblocks.cli.output import CommandError, print_line, print_notice
from flashblocks.cli.status.view import StreamView
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.cli.up.command import START_ERRORS, STOP_SIGNALS
from flashblocks.cli.up.first_flashblock import wait_for_first_flashblock
from flashblocks.tracing import names
from flashblocks.tracing.cluster_variables import EXPORT_S, check_variables
from flashblocks.tracing.pause import explain_pause, format_silence
from flashblocks.tracing.reader import Span, orphan_spans, read_files, root_span

SECOND_NAME = "trace"
TPS = 25.0
TRACES_S_MAX = 60.0
POLL_S = 0.5


class Delay(NamedTuple):
    """The root span of a failover, and the span in which a transaction waited for it."""

    failover: Span
    wait: Span


def show_failover() -> None:
    """Show a failover, and keep the cluster running until Ctrl-C. Raises CommandError if that fails."""
    with sigterm_as_sigint():
        try:
            cluster = _start_cluster()
            try:
                _run(cluster)
            finally:
                for number in (signal.SIGINT, *STOP_SIGNALS):
                    signal.signal(number, signal.SIG_IGN)
                print_notice("stopping the cluster and Jaeger …")
                cluster.stop()
        except KeyboardInterrupt:
            pass
        except (ClusterError, *START_ERRORS) as error:
            raise CommandError(str(error)) from None


def _start_cluster() -> LocalClusterHandle:
    jaeger, version = find_jaeger(JAEGER)
    check_variables()
    name = SECOND_NAME if DEFAULT_NAME in find_clusters(DEFAULT_NAME) else DEFAULT_NAME
    cluster = start(ClusterOptions(name=name, jaeger=jaeger, jaeger_version=version), None, time.time())
    if name != DEFAULT_NAME:
        print_notice(f"a cluster is already running, so this one has other ports and --name {name}")
    return cluster


def _run(cluster: LocalClusterHandle) -> None:
    _, remarks = asyncio.run(wait_for_first_flashblock(cluster, StreamView(), print_line, wait_s=0, resumed=False))
    for line in remarks:
        print_notice(line)
    epoch, silence_ms = _kill_leader_under_load(cluster.directory)
    endpoints = load_endpoints(cluster.directory)
    assert endpoints.jaeger is not None
    failover, wait = _wait_for_delay(Path(endpoints.data_dir), Jaeger(endpoints.jaeger), epoch)
    cost = "\n".join(
        [format_silence(silence_ms, endpoints.interval_ms), *explain_pause(1000 * failover.seconds, silence_ms)]
    )
    print_line(
        f"\n{cost}\n"
        "the failover, step by step:\n"
        f"  {endpoints.jaeger}/trace/{failover.trace_id}\n"
        "a transaction that waited for it:\n"
        f"  {endpoints.jaeger}/trace/{wait.trace_id}\n"
        "the live page, where you can cause more failovers:\n"
        f"  {endpoints.page}\n\n"
        "Ctrl-C stops the cluster and Jaeger."
    )
    while not cluster.has_exited():
        time.sleep(POLL_S)
    if status := cluster.wait(0):
        raise CommandError(f"the cluster failed: its supervisor ended with status {status}")


def _kill_leader_under_load(directory: RunDirectory) -> tuple[int, float]:
    """Return the new leader's epoch and the subscribers' longest silence in ms, once the cluster has recovered."""
    print_line(f"sending {TPS:g} transactions a second, and killing the leader's conductor …")
    with open_chain(directory) as chain, chain.checked(TPS) as report:
        leader = chain.kill_leader()
        print_line(f"{leader['group']} leads now, epoch {leader['epoch']}; waiting for the traces …")
    print_line("every preconfirmation was honoured" if report.passed else repr(report))
    return int(leader["epoch"]), report.result.longest_silence_ms or 0.0


def _wait_for_delay(data_dir: Path, jaeger: Jaeger, epoch: int) -> Delay:
    deadline = time.monotonic() + TRACES_S_MAX
    while time.monotonic() < deadline:
        time.sleep(EXPORT_S)
        if delay := find_delay(read_files(data_dir, names.FAILOVER_WAIT), jaeger.by_id, epoch):
            return delay
    raise CommandError(f"the failover's traces did not reach Jaeger within {TRACES_S_MAX:.0f} s; repeat the command")


def find_delay(spans: Sequence[Span], read_trace: Callable[[str], Sequence[Span]], epoch: int) -> Delay | None:
    """Return the longest wait for the first failover from *epoch* on, among those whose traces *read_trace* has.

    A complete trace is preferred, because the killed conductor loses its last spans.
    """
    ranked = []
    for wait in spans:
        if wait.name != names.FAILOVER_WAIT or wait.attributes[names.FAILOVER_EPOCH] < epoch:
            continue
        transaction = read_trace(wait.trace_id)
        if root_span(transaction) and (failover := root_span(read_trace(wait.links[0][0]))):
            is_complete = names.COMMIT in {span.name for span in transaction} and not orphan_spans(transaction)
            ranked.append(((-failover.start, is_complete, wait.seconds), Delay(failover, wait)))
    return max(ranked, key=lambda each: each[0])[1] if ranked else None
