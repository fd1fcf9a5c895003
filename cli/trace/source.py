"""Where ``flashblocks trace`` reads spans: a data directory, the hosts of a multi-host cluster, or Jaeger."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from flashblocks.actors.cluster.endpoints import Endpoints, read_endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.jaeger import STANDARD_JAEGER
from flashblocks.actors.cluster.run_directory import (
    ENDPOINTS_FILE,
    RunDirectory,
    RunState,
    find_deployed_cluster,
    running_clusters,
)
from flashblocks.actors.component.chain_files import read_cluster_run_id
from flashblocks.actors.hosts.start import find_clusters
from flashblocks.cli.discovery import find_cluster, load_endpoints
from flashblocks.cli.output import CommandError
from flashblocks.cli.trace.jaeger import Jaeger
from flashblocks.tracing import names, reader
from flashblocks.tracing.context import run_name, set_run_name
from flashblocks.tracing.events import events_between, read_events
from flashblocks.tracing.reader import Span
from flashblocks.tracing.window import LEAD_S, Window, read_batches, read_window

if TYPE_CHECKING:
    from flashblocks.actors.operations.host_traces import HostTraces


class TraceFiles:
    """Looks up traces in the OTLP JSON files under a directory."""

    def __init__(self, directory: Path) -> None:
        set_run_name(_read_run_id(directory))
        self.directory = directory
        self.url = _own_jaeger(directory)

    @property
    def location(self) -> str:
        """Where a trace was looked for, as part of a sentence."""
        if not self.directory.exists():
            return f"in {self.directory}, which does not exist on this machine"
        collector = ", where there are none (if the spans went to a collector only, use --jaeger URL)"
        has_files = any(self.directory.glob(reader.TRACE_FILES))
        return f"in the files under {self.directory}" + ("" if has_files else collector)

    def by_id(self, trace_id: str) -> Sequence[Span]:
        """Return all spans of a trace."""
        return self._read(trace_id)

    def find_send_span(self, tx_hash: str) -> Span | None:
        """Return the root span of a transaction's newest trace, or None, searching by its hash attribute.

        This finds traces whose ids are derived differently: early releases did not include the run in them.
        """
        spans = self._read(tx_hash)
        return reader.newest_root([span for span in spans if span.attributes.get(names.TX_HASH) == tx_hash], names.SEND)

    def find_root_candidates(self, operation: str, tag: str, value: str) -> Sequence[Span]:
        """Return candidate root spans: those in the trace files that mention *value*."""
        return self._read(value)

    def read_window(self, since: float, until: float) -> Window:
        """Return the spans between two Unix times."""
        return read_window(self.directory, since, until)

    def read_period(self, since: float, until: float) -> Window:
        """Return all spans of the batches that ended between two Unix times, with their attributes."""
        lines = (line for _, batches in read_batches(self.directory, since, until) for line in batches)
        return Window(since, until, [span for line in lines for span in reader.parse_line(line)])

    def read_events(self, since: float, until: float) -> Window:
        """Return the spans of the events that overlap the time between two Unix times, oldest first."""
        return Window(since, until, read_events(self.directory, since, until))

    def _read(self, needle: str) -> list[Span]:
        return reader.read_files(self.directory, needle)


class HostFiles(TraceFiles):
    """Looks up traces in the files of every host. If an agent fails, the local files are read too."""

    def __init__(self, directory: Path, hosts: HostTraces) -> None:
        super().__init__(directory)
        self._hosts = hosts

    @property
    def location(self) -> str:
        """Where a trace was looked for, as part of a sentence."""
        return "in the hosts' files" + "".join(f", except those of {each}" for each in self._describe_failures())

    def read_window(self, since: float, until: float) -> Window:
        """Return the spans between two Unix times."""
        window = self._read_from(since, since, until)
        earliest = window.earliest_start  # a host without a trace's root does not know how early it began
        return window if earliest >= since - LEAD_S else self._read_from(earliest, since, until)

    def read_period(self, since: float, until: float) -> Window:
        """Return all spans of the batches that ended between two Unix times, with their attributes."""
        periods = self._hosts.read_periods(since, until, with_logs=False)
        lines = (line for files in periods.values() for each in files.traces.values() for line in each.splitlines())
        spans = [span for line in lines for span in reader.parse_line(line)]
        if self._hosts.failures:
            spans += super().read_period(since, until).spans
        return Window(since, until, spans, self._hosts.describe_gaps(periods))

    def read_events(self, since: float, until: float) -> Window:
        """Return the spans of the events that overlap the time between two Unix times, oldest first."""
        spans = self._hosts.read_events(since, until) + super().read_events(since, until).spans
        notes = [f"The events that {each} recorded are missing." for each in self._describe_failures()]
        return Window(since, until, events_between(spans, since, until), notes)

    def _read_from(self, earliest: float, since: float, until: float) -> Window:
        parts = self._hosts.read_windows(earliest, until)
        if self._hosts.failures:
            parts.append(super().read_window(earliest, until))
        notes = [f"The agent of {each} sent no spans." for each in self._describe_failures()]
        notes += dict.fromkeys(note for part in parts for note in part.notes)
        return Window(since, until, [span for part in parts for span in part.spans], notes)

    def _read(self, needle: str) -> list[Span]:
        spans = self._hosts.read_spans(needle)
        return spans + super()._read(needle) if self._hosts.failures else spans

    def _describe_failures(self) -> list[str]:
        return [f"{host} ({reason})" for host, reason in sorted(self._hosts.failures.items())]


Source = TraceFiles | Jaeger


@contextmanager
def open_source(name: str | None, data_dir: Path | None = None, jaeger: str | None = None) -> Iterator[Source]:
    """Open the source that the options ``--name``, ``--data-dir`` and ``--jaeger`` select.

    Raises:
        CommandError: If they select no cluster, or its hosts cannot be reached.
    """
    if jaeger is not None:
        yield _jaeger_source(name, data_dir, jaeger)
    elif data_dir is not None:
        yield TraceFiles(data_dir)
    else:
        cluster = find_cluster(name)
        state = _read_state(cluster)
        if not state.ray_address:
            yield TraceFiles(Path(state.data_dir))
            return
        from flashblocks.actors.operations.host_traces import open_host_traces

        hosts = load_endpoints(cluster).hosts
        with ExitStack() as stack:
            try:
                traces = stack.enter_context(open_host_traces(cluster.name, state.ray_address, hosts))
            except ClusterError as error:
                raise CommandError(f"{error}; to read only this host's files: --data-dir {state.data_dir}") from None
            yield HostFiles(Path(state.data_dir), traces)


def open_cached_trace(trace_id: str) -> TraceFiles | None:
    """Return a source with a trace that a report has named, or None. A cluster that still runs is preferred."""
    from flashblocks.chaos.reports.saved_traces import cached_trace, traces_in

    trace_id = trace_id.lower()
    if (cached := cached_trace(trace_id)) is None:
        return None
    states = (cluster.read_state() for cluster in running_clusters().values())
    running = (Path(state.data_dir) for state in states if state is not None)
    directory = next((each for each in running if traces_in(each, [trace_id])), cached)
    if find_deployed_cluster(directory) and len(running_clusters()) == 1:
        return None  # the other hosts have spans of that time too
    return TraceFiles(directory)


def _jaeger_source(name: str | None, directory: Path | None, url: str) -> Jaeger:
    """Return a Jaeger client limited to the selected cluster: by its run if that is known, otherwise by its name.

    Raises:
        CommandError: If several clusters are running and none is selected.
    """
    running = find_clusters()
    if directory is None and name is None:
        if len(running) > 1:
            raise CommandError(f"several clusters are running; choose one with --name: {', '.join(running)}")
        name = next(iter(running), None)
    if directory is None and name in running:
        directory = Path(_read_state(running[name]).data_dir)
    set_run_name(b"" if directory is None else _read_run_id(directory))
    return Jaeger(url or (directory and _own_jaeger(directory)) or STANDARD_JAEGER, None if run_name() else name)


def _own_jaeger(directory: Path) -> str | None:
    """Return the URL of the Jaeger that runs with the cluster of this data directory, or None."""
    endpoints = _read_own_endpoints(directory)
    return None if endpoints is None else endpoints.jaeger


def _read_run_id(directory: Path) -> bytes:
    """Return the run id of the cluster of this data directory, which is empty on a head without components."""
    if run_id := read_cluster_run_id(directory):
        return run_id
    endpoints = _read_own_endpoints(directory)
    return b"" if endpoints is None else bytes.fromhex(endpoints.run_id)


def _read_own_endpoints(directory: Path) -> Endpoints | None:
    deployed = find_deployed_cluster(directory)
    return read_endpoints(directory / ENDPOINTS_FILE if deployed is None else deployed.endpoints)


def _read_state(cluster: RunDirectory) -> RunState:
    state = cluster.read_state()
    if state is None:
        raise CommandError("the cluster is still starting; try again in a moment")
    return state
