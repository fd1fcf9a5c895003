"""Client for Jaeger's query APIs: `/api/v3` (OTLP, since Jaeger 2.12) and `/api/traces` (until 2.20)."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from flashblocks.actors.cluster.jaeger import TRACES_KEPT_MIN
from flashblocks.cli.output import CommandError
from flashblocks.tracing import names
from flashblocks.tracing.context import run_name
from flashblocks.tracing.reader import Span, newest_root, spans_from_jaeger, spans_from_otlp
from flashblocks.wire.forwarded_for import is_loopback

RESPONSE_S_MAX = 5.0
TRACES_MAX = TRACES_KEPT_MIN  # Jaeger rejects a search for more traces than it keeps
LOOK_BACK_S = 2 * 24 * 3600


class _NoSuchPath(Exception):
    """The server does not have this API path, or returns the web UI for it."""


class Jaeger:
    """Looks up traces in Jaeger by id, or by the tags of one of their spans. `cluster` limits searches by name."""

    def __init__(self, url: str, cluster: str | None = None) -> None:
        self._cluster = cluster
        self.url = url.rstrip("/")
        is_local = is_loopback(urllib.parse.urlsplit(url).hostname or "")
        self._opener = urllib.request.build_opener(urllib.request.ProxyHandler({} if is_local else None))
        self.location = f"at {url}"

    def by_id(self, trace_id: str) -> Sequence[Span]:
        """Return all spans of a trace."""
        return self._first_supported(
            lambda: self._get_spans(f"/api/v3/traces/{trace_id}", _spans_of_v3),
            lambda: self._get_spans(f"/api/traces/{trace_id}", spans_from_jaeger),
        )

    def find_root_candidates(self, operation: str, tag: str, value: str) -> Sequence[Span]:
        """Return the spans of traces that have an *operation* span with this tag, limited to this run if known."""
        run = run_name().hex()
        tags = {tag: value} if tag else {}
        return self._search("conductor", operation, tags | ({names.RUN: run} if run else {}))

    def find_send_span(self, tx_hash: str) -> Span | None:
        """Return the root span of a transaction's newest trace in any run, found by its hash tag."""
        tags = {names.TX_HASH: tx_hash}
        return newest_root(
            self._search("rpc-node", names.SEND, tags) or self._search("ingress", names.SEND, tags), names.SEND
        )

    def _search(self, service: str, operation: str, tags: Mapping[str, str]) -> Sequence[Span]:
        """Return the spans of the newest traces that have a span with this service, operation and tags.

        Raises:
            CommandError: If they belong to several clusters.
        """
        if self._cluster is not None:
            tags = {**tags, names.CLUSTER: self._cluster}
        # Try the legacy API first: early versions of the v3 API cannot filter by tag, and name parameters differently.
        spans = self._first_supported(
            lambda: self._get_spans(_legacy_search_path(service, operation, tags), spans_from_jaeger),
            lambda: self._get_spans(_v3_search_path(service, operation, tags), _spans_of_v3),
        )
        clusters = sorted({span.cluster for span in spans if span.cluster})
        if len(clusters) > 1 and names.RUN not in tags:
            raise CommandError(f"Jaeger has traces of several clusters; choose one with --name: {', '.join(clusters)}")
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
        try:
            with self._opener.open(self.url + path, timeout=RESPONSE_S_MAX) as response:
                body = response.read()
            if not body.lstrip().startswith(b"{"):
                raise _NoSuchPath
            return list(read(json.loads(body)))
        except urllib.error.HTTPError as error:
            with error:
                body = error.read()
            if error.code == 404 and body.lstrip().startswith(b"{"):
                return []  # a JSON 404 comes from the query service and means that there is no such trace
            if error.code in (404, 405):
                raise _NoSuchPath from None
            raise CommandError(f"Jaeger at {self.url}: {error}: {body[:200].decode(errors='replace')}") from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CommandError(f"Jaeger at {self.url} did not respond: {error}") from None


def _legacy_search_path(service: str, operation: str, tags: Mapping[str, str]) -> str:
    query = {"service": service, "operation": operation, "limit": TRACES_MAX, "lookback": "2d"}
    return "/api/traces?" + urllib.parse.urlencode({**query, "tags": json.dumps(tags)} if tags else query)


def _v3_search_path(service: str, operation: str, tags: Mapping[str, str]) -> str:
    now = time.time()
    since, until = (datetime.fromtimestamp(at, UTC).isoformat() for at in (now - LOOK_BACK_S, now))
    query = {
        "query.serviceName": service,
        "query.operationName": operation,
        "query.startTimeMin": since,
        "query.startTimeMax": until,
        "query.searchDepth": TRACES_MAX,
    }
    return "/api/v3/traces?" + urllib.parse.urlencode(
        {**query, "query.attributes": json.dumps(tags)} if tags else query
    )


def _spans_of_v3(response: Mapping[str, Any]) -> Iterator[Span]:
    if response["result"]:  # an empty result has no `resourceSpans`
        yield from spans_from_otlp(response["result"])
