"""Jaeger's query service, old and new: `/api/v3` speaks OTLP since Jaeger 2.12, `/api/traces` goes after 2.20."""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from flashblocks.cli.output import CommandError
from flashblocks.tracing import names
from flashblocks.tracing.context import run_name
from flashblocks.tracing.reader import Span, newest_root, spans_from_jaeger, spans_from_otlp

RESPONSE_S_MAX = 5.0
TRACES_MAX = 50
LOOK_BACK_S = 2 * 24 * 3600


class _NoSuchPath(Exception):
    """The server has no such page, or shows that of a browser in its place."""


class Jaeger:
    """Traces by id, and by what is said of one of their spans."""

    def __init__(self, url: str) -> None:
        self._url = url.rstrip("/")
        self.location = f"at {url}"

    def by_id(self, trace_id: str) -> Sequence[Span]:
        """All spans of a trace."""
        return self._first_supported(
            lambda: self._get_spans(f"/api/v3/traces/{trace_id}", _spans_of_v3),
            lambda: self._get_spans(f"/api/traces/{trace_id}", spans_from_jaeger),
        )

    def find_root_candidates(self, operation: str, tag: str, value: str) -> Sequence[Span]:
        """Spans of the traces in which one of this operation has this tag; of this run, where it is known."""
        run, tags = run_name().hex(), {tag: value} if tag else {}
        return self._search("conductor", operation, tags | ({names.RUN: run} if run else {}))

    def find_send_span(self, tx_hash: str) -> Span | None:
        """The root of a transaction's trace, by what it says: of whatever run."""
        tags = {names.TX_HASH: tx_hash}
        return newest_root(
            self._search("rpc-node", names.SEND, tags) or self._search("ingress", names.SEND, tags), names.SEND
        )

    def _search(self, service: str, operation: str, tags: Mapping[str, str]) -> Sequence[Span]:
        """Spans of the newest traces in which one span of this service and operation has these tags."""
        # The old search first: the new one is there for longer than it has known tags.
        return self._first_supported(
            lambda: self._get_spans(_legacy_search_path(service, operation, tags), spans_from_jaeger),
            lambda: self._get_spans(_v3_search_path(service, operation, tags), _spans_of_v3),
        )

    def _first_supported(self, *queries: Callable[[], Sequence[Span]]) -> Sequence[Span]:
        for query in queries:
            try:
                return query()
            except _NoSuchPath:
                continue
        raise CommandError(
            f"{self._url} is not where Jaeger is asked for traces: that is its page for browsers, port 16686 as a rule;"
            " 4317 and 4318 take spans"
        )

    def _get_spans(self, path: str, read: Callable[[Any], Iterator[Span]]) -> Sequence[Span]:
        try:
            with urllib.request.urlopen(self._url + path, timeout=RESPONSE_S_MAX) as response:
                body = response.read()
            if not body.lstrip().startswith(b"{"):
                raise _NoSuchPath
            return list(read(json.loads(body)))
        except urllib.error.HTTPError as error:
            with error:
                body = error.read()
            if error.code == 404 and body.lstrip().startswith(b"{"):
                return []  # the words of the query service: there is no such trace
            if error.code in (404, 405):
                raise _NoSuchPath from None
            raise CommandError(f"Jaeger at {self._url}: {error}: {body[:200].decode(errors='replace')}") from None
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise CommandError(f"Jaeger at {self._url} does not answer: {error}") from None


def _legacy_search_path(service: str, operation: str, tags: Mapping[str, str]) -> str:
    query = {"service": service, "operation": operation, "limit": TRACES_MAX, "lookback": "2d"}
    return "/api/traces?" + urllib.parse.urlencode({**query, "tags": json.dumps(tags)} if tags else query)


def _v3_search_path(service: str, operation: str, tags: Mapping[str, str]) -> str:
    now = time.time()
    since, until = (datetime.fromtimestamp(at, UTC).isoformat() for at in (now - LOOK_BACK_S, now))
    query = {
        "query.service_name": service,
        "query.operation_name": operation,
        "query.start_time_min": since,
        "query.start_time_max": until,
        "query.num_traces": TRACES_MAX,
    }
    return "/api/v3/traces?" + urllib.parse.urlencode(
        {**query, "query.attributes": json.dumps(tags)} if tags else query
    )


def _spans_of_v3(response: Mapping[str, Any]) -> Iterator[Span]:
    yield from spans_from_otlp(response["result"])
