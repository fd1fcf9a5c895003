"""``flashblocks trace --open``: run a Jaeger that has one trace, and the traces around it, until Ctrl-C."""

import asyncio
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

import msgspec
import structlog

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.jaeger import JAEGER, JaegerError, choose_jaeger_ports, find_jaeger, jaeger_program
from flashblocks.actors.cluster.placement import LOOPBACK
from flashblocks.actors.cluster.ports import can_listen
from flashblocks.actors.cluster.ray_nodes import watched_addresses
from flashblocks.actors.cluster.run_directory import ports_of_running_clusters, running_clusters
from flashblocks.actors.component.process import CannotStart
from flashblocks.actors.external.actor import ExternalBinary, ProgramSpec, Settings
from flashblocks.actors.external.jaeger_failovers import KeeperSpec, send_traces
from flashblocks.chaos.drill_cluster import sigterm_as_sigint
from flashblocks.cli.output import CommandError, print_notice
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.cli.trace.source import Source, TraceFiles
from flashblocks.tracing import names
from flashblocks.tracing.reader import AROUND_S, Span, faults_between, spans_to_otlp

SPANS_PER_REQUEST_MAX = 1000
STORED_S_MAX = 30.0
POLL_S = 0.1
OTHER_JAEGER_HINT = "A Jaeger that you run yourself opens the file of --save FILE, under Search → JSON File."


def serve_trace(program: str, source: Source, trace: Sequence[Span], show: Callable[[str], None]) -> None:
    """Start the Jaeger *program*, call *show* with the link to *trace* in it, and return after Ctrl-C.

    If a multi-host cluster's Jaeger has all that, link to it instead, because its port is the one that is forwarded.

    Raises:
        CommandError: If there is no such Jaeger, or it fails.
    """
    others = _around(source, trace)
    if url := _find_deployed_jaeger(trace, others):
        show(f"{url}/trace/{trace[0].trace_id}")
        return
    try:
        path, version = find_jaeger(program)
        ports = choose_jaeger_ports(ports_of_running_clusters(), lambda port: can_listen(LOOPBACK, port))
        with (
            sigterm_as_sigint(),
            tempfile.TemporaryDirectory(prefix="flashblocks-jaeger-") as root,
            suppress(KeyboardInterrupt),
        ):
            spec = jaeger_program(path, version, ports, Path(root), Path(root, "log"), block_spans=0)
            asyncio.run(_serve(msgspec.convert(spec, ProgramSpec), Path(root), others, trace, show))
    except JaegerError as error:  # its text is written for `up`
        raise CommandError(f"{str(error).replace('--jaeger', '--open')}\n{OTHER_JAEGER_HINT}") from None
    except CannotStart as error:
        raise CommandError(f"--open: {error}") from None


def _around(source: Source, trace: Sequence[Span]) -> list[Span]:
    """Return the other traces of that time in the files, such as the transactions that a failover delayed.

    Events count if they overlap that time.
    """
    if not isinstance(source, TraceFiles):
        return []
    since, until = trace[0].start - AROUND_S, trace[0].end + AROUND_S
    period = source.read_period(since, until)
    for note in period.notes:
        print_notice(note)
    spans = period.spans + faults_between(source.find_root_candidates(names.FAULT, "", names.FAULT_KIND), since, until)
    spans = source.read_events(since, until).spans + spans
    distinct = {(span.trace_id, span.span_id, span.instance): span for span in spans}
    return [span for span in distinct.values() if span.trace_id != trace[0].trace_id]


def _find_deployed_jaeger(trace: Sequence[Span], others: Sequence[Span]) -> str | None:
    """Return the URL of a multi-host cluster's Jaeger that has *trace*, and has not lost the oldest block around it."""
    blocks = (span for span in others if span.name == names.BLOCK)
    oldest = min(blocks, key=lambda span: span.start, default=trace[0])
    for cluster in running_clusters().values():
        endpoints = read_endpoints(cluster.endpoints)
        if endpoints is not None and endpoints.hosts and endpoints.jaeger:
            jaeger = Jaeger(endpoints.jaeger)
            with suppress(CommandError):  # it runs on another host
                if len(jaeger.by_id(trace[0].trace_id)) >= len(trace) and jaeger.by_id(oldest.trace_id):
                    return endpoints.jaeger
    return None


async def _serve(
    program: ProgramSpec, root: Path, others: Sequence[Span], trace: Sequence[Span], show: Callable[[str], None]
) -> None:
    addresses = program.failover_keeper
    assert addresses is not None
    program = msgspec.structs.replace(program, failover_keeper=None)
    settings = Settings(name=JAEGER, data_dir=str(root / JAEGER / JAEGER), program=program)
    jaeger = ExternalBinary(settings, structlog.wrap_logger(structlog.ReturnLogger()))
    try:
        await jaeger.start()
        for spans in (others, trace):  # a full Jaeger evicts what it received first
            await asyncio.to_thread(_send, addresses, spans)
        await _wait_until_stored(Jaeger(addresses.query_url), trace)
        show(f"{addresses.query_url}/trace/{trace[0].trace_id}")
        if watched_addresses():
            port = urlsplit(addresses.query_url).port
            print_notice(f"to open the link on your workstation, forward its port: ray attach cluster.yaml -p {port}")
        print_notice("Ctrl-C stops Jaeger")
        await jaeger.run()
    finally:
        await jaeger.close()


def _send(addresses: KeeperSpec, spans: Sequence[Span]) -> None:
    try:
        for start in range(0, len(spans), SPANS_PER_REQUEST_MAX):
            for batch in spans_to_otlp(spans[start : start + SPANS_PER_REQUEST_MAX])["resourceSpans"]:
                send_traces(addresses, {"resourceSpans": [batch]})
    except OSError as error:
        raise CommandError(f"--open: Jaeger did not accept the spans ({error}); repeat the command") from None


async def _wait_until_stored(jaeger: Jaeger, trace: Sequence[Span]) -> None:
    deadline = time.monotonic() + STORED_S_MAX
    while time.monotonic() < deadline:
        with suppress(CommandError):  # its query service may start last
            if len(await asyncio.to_thread(jaeger.by_id, trace[0].trace_id)) >= len(trace):
                return
        await asyncio.sleep(POLL_S)
    raise CommandError(f"--open: Jaeger has not stored the trace after {STORED_S_MAX:.0f} s; repeat the command")
