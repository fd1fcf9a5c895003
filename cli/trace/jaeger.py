"""Client for Jaeger's query APIs: `/api/v3` (OTLP, since Jaeger 2.12) and `/api/traces` (until 2.20)."""

import itertools
import json
import time
import urllib.parse
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, NamedTuple

from flashblocks.cli.output import CommandError
from flashblocks.tracing import names
from flashblocks.tracing.context import run_name
from flashblocks.tracing.events import events_between
from flashblocks.tracing.reader import Span, newest_root, spans_from_jaeger, spans_from_otlp
from flashblocks.tracing.window import LEAD_S, Window, roots_and_hops
from flashblocks.wire.urls import split_credentials

RESPONSE_S_MAX = 15.0
TRACES_MAX = 20  # Jaeger rejects a search for more traces than it keeps in memory
TRACES_PER_SLICE_MAX = 200
FIRST_SLICE_S = 1.0
SLICE_S_MIN = 0.001
OLDEST_TRACE_LATE_S = 3.0  # more than the usual block time
WINDOW_SPANS_MAX = 1_000_000
ROOTS = (
    *(("conductor", operation) for operation in (names.FAILOVER, names.BLOCK)),
    *((service, operation) for operation in (names.SEND, names.WAITING) for service in ("rpc-node", "ingress")),
)
"""The service and the operation of each kind of root span."""
LOOK_BACK_S = 2 * 24 * 3600


class _NoSuchPath(Exception):
    """The server does not have this API path, or returns the web UI for it."""


class _Rejected(CommandError):
    """Jaeger responded to a query with an error."""


class _Search(NamedTuple):
    service: str
    operation: str
    tags: Mapping[str, str]
    since: float
    until: float
    limit: int
    duration_s_min: float


class Jaeger:
    """Looks up traces in Jaeger by id, or by the tags of one of their spans. `cluster` limits searches by name."""

    def __init__(self, url: str, cluster: str | None = None) -> None:
        self._cluster = cluster
        self.url, self._credentials = split_credentials(url.rstrip("/"))
        self.location = f"at {self.url}"

    def by_id(self, trace_id: str) -> Sequence[Span]:
        """Return all spans of a trace."""
        # Try the legacy API first: in Jaeger 1.x, the v3 API has another format or needs the gRPC port.
        return self._first_supported(
            lambda: self._get_spans(f"/api/traces/{trace_id}", spans_from_jaeger),
            lambda: self._get_spans(f"/api/v3/traces/{trace_id}", _spans_of_v3),
        )

    def find_root_candidates(self, operation: str, tag: str, value: str) -> Sequence[Span]:
        """Return the spans of traces that have an *operation* span with this tag, limited to this run if known."""
        return self._search("conductor", operation, ({tag: value} if tag else {}) | _run_tags())

    def find_send_span(self, tx_hash: str) -> Span | None:
        """Return the root span of a transaction's newest trace in any run, found by its hash tag."""
        tags = {names.TX_HASH: tx_hash}
        return newest_root(
            self._search("rpc-node", names.SEND, tags) or self._search("ingress", names.SEND, tags), names.SEND
        )

    def read_window(self, since: float, until: float) -> Window:
        """Return the spans of the traces that ended between two Unix times, limited to this run if known."""
        window = Window(since, until)
        # Jaeger searches by start time, so the long traces that began earlier need a search of their own.
        periods = (since - LEAD_S, until, 0.0), (max(0.0, since - LOOK_BACK_S), since - LEAD_S, LEAD_S)
        for (service, operation), period in itertools.product(ROOTS, periods):
            for spans in self._search_in_slices(service, operation, *period, window.notes):
                window.spans += roots_and_hops(spans)
                if len(window.spans) > WINDOW_SPANS_MAX:
                    raise CommandError(f"this window has over {WINDOW_SPANS_MAX:,} spans; use a shorter --last")
        if not run_name():
            _require_one_cluster(window.spans)
        starts = (span.start for span in window.spans if span.name in (names.BLOCK, names.SEND))
        if (oldest := min(starts, default=since)) > since + OLDEST_TRACE_LATE_S:
            window.notes.append(
                f"Jaeger has blocks and transactions of only the last {until - oldest:.0f} s, and may have evicted "
                "older ones. The trace files keep more."
            )
        return window

    def read_events(self, since: float, until: float) -> Window:
        """Return the spans of the events that overlap the time between two Unix times, oldest first."""
        notes: list[str] = []
        first = max(0.0, since - LOOK_BACK_S)  # Jaeger searches by start time
        slices = self._search_in_slices(names.EVENTS, "", first, until, 0.0, notes, first_slice_s=until - first)
        return Window(since, until, events_between(itertools.chain(*slices), since, until), notes)

    def _search_in_slices(
        self,
        service: str,
        operation: str,
        first: float,
        until: float,
        duration_s_min: float,
        notes: list[str],
        first_slice_s: float = FIRST_SLICE_S,
    ) -> Iterator[Sequence[Span]]:
        """Search a period in slices of time that are short enough for one response. Jaeger's API has no paging."""
        slice_s = until - first if duration_s_min else first_slice_s
        limit = TRACES_PER_SLICE_MAX
        while until > first:
            since = max(first, until - slice_s)
            try:
                spans = self._search(service, operation, _run_tags(), (since, until), limit, duration_s_min)
            except _Rejected:
                if limit == TRACES_MAX:
                    raise
                limit = TRACES_MAX
                continue
            count = len({span.trace_id for span in spans})
            if count >= limit:
                if until - since > SLICE_S_MIN:
                    slice_s = (until - since) / 2
                    continue
                notes.append(f"Jaeger returned only {count} of the traces that began at {since:.3f}.")
            yield spans
            until = since
            if count < limit / 3:
                slice_s *= 2

    def _search(
        self,
        service: str,
        operation: str,
        tags: Mapping[str, str],
        period: tuple[float, float] | None = None,
        limit: int = TRACES_MAX,
        duration_s_min: float = 0.0,
    ) -> Sequence[Span]:
        """Return the spans of the newest traces that have a span with this service, operation and tags.

        Raises:
            CommandError: If they belong to several clusters.
        """
        if self._cluster is not None:
            tags = {**tags, names.CLUSTER: self._cluster}
        search = _Search(
            service, operation, tags, *(period or (time.time() - LOOK_BACK_S, time.time())), limit, duration_s_min
        )
        # Try the legacy API first: early versions of the v3 API cannot filter by tag, and name parameters differently.
        spans = self._first_supported(
            lambda: self._get_spans(_legacy_search_path(search), spans_from_jaeger),
            lambda: self._get_spans(_v3_search_path(search), _spans_of_v3),
        )
        if names.RUN not in tags:
            _require_one_cluster(spans)
        return spans

    def _first_supported(self, *queries: Callable[[], Sequence[Span]]) -> Sequence[Span]:
        for query in queries:
            try:
                return query()
            except _NoSuchPath:
                continue
        raise CommandError(
            f"{self.url} is not Jaeger's query service; use the URL of its web UI, usually on port 16686"
            " (4317 and 4318 only receive spans)"
        )

    def _get_spans(self, path: str, read: Callable[[Any], Iterator[Span]]) -> Sequence[Span]:
        from flashblocks.http_session import create_session

        try:
            with create_session() as session:
                response = session.get(self.url + path, headers=self._credentials, timeout=RESPONSE_S_MAX)
            status = response.status_code
            is_json = response.content.lstrip().startswith(b"{")
            if response.ok and is_json:
                return list(read(json.loads(response.content)))
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CommandError(f"Jaeger at {self.url} did not respond: {_root_cause(error)}") from None
        if status == HTTPStatus.NOT_FOUND and is_json:
            return []  # a JSON 404 comes from the query service and means that there is no such trace
        if response.ok or status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
            raise _NoSuchPath
        detail = response.content[:200].decode(errors="replace")
        if status == HTTPStatus.UNAUTHORIZED:
            detail = "give the right user and password in the URL, before an @ and the host"
        raise _Rejected(f"Jaeger at {self.url}: HTTP Error {status}: {response.reason}: {detail}")


def _root_cause(error: BaseException) -> str:
    """Describe the first exception of a chain. `requests` wraps it in texts about its connection pool."""
    from requests.exceptions import ProxyError

    cause = error
    while (earlier := cause.__cause__ or cause.__context__) is not None:
        cause = earlier
    return f"proxy: {cause}" if isinstance(error, ProxyError) else str(cause)


def _run_tags() -> dict[str, str]:
    return {names.RUN: run_name().hex()} if run_name() else {}


def _require_one_cluster(spans: Sequence[Span]) -> None:
    clusters = sorted({span.cluster for span in spans if span.cluster})
    if len(clusters) > 1:
        raise CommandError(f"Jaeger has traces of several clusters; choose one with --name: {', '.join(clusters)}")


def _legacy_search_path(search: _Search) -> str:
    query = {
        "service": search.service,
        "operation": search.operation,
        "start": round(search.since * 1e6),
        "end": round(search.until * 1e6),
        "limit": search.limit,
        **({"minDuration": f"{search.duration_s_min:g}s"} if search.duration_s_min else {}),
    }
    return "/api/traces?" + urllib.parse.urlencode({**query, "tags": json.dumps(search.tags)} if search.tags else query)


def _v3_search_path(search: _Search) -> str:
    query = {
        "query.serviceName": search.service,
        "query.operationName": search.operation,
        "query.startTimeMin": datetime.fromtimestamp(search.since, UTC).isoformat(),
        "query.startTimeMax": datetime.fromtimestamp(search.until, UTC).isoformat(),
        "query.searchDepth": search.limit,
        **({"query.durationMin": f"{search.duration_s_min:g}s"} if search.duration_s_min else {}),
    }
    return "/api/v3/traces?" + urllib.parse.urlencode(
        {**query, "query.attributes": json.dumps(search.tags)} if search.tags else query
    )


def _spans_of_v3(response: Mapping[str, Any]) -> Iterator[Span]:
    if response["result"]:  # an empty result has no `resourceSpans`
        yield from spans_from_otlp(response["result"])
