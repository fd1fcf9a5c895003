"""The websocket-proxy's metrics in Prometheus text format, under the upstream websocket-proxy's names."""

from collections.abc import Iterable, Mapping

import msgspec

from flashblocks.actors.links.websocket.frame_client import FrameClient
from flashblocks.actors.websocket_proxy.subscribers import ServingCounters
from flashblocks.websocket_proxy.ordering import OrderCounters
from flashblocks.wire.urls import redact_secrets

PREFIX = "websocket_proxy_"


def render_metrics(
    *,
    serving: ServingCounters,
    stream: OrderCounters,
    links: Iterable[tuple[str, FrameClient, int]],
    active: int,
    by_app: Mapping[str, int],
    age_s: float | None,
    fan_outs: tuple[int, float],
    queued_max: int,
) -> bytes:
    """Render all metrics as Prometheus text.

    `links` holds (URL, link, malformed message count) per upstream. `age_s` is the age of the last flashblock.
    `fan_outs` is the number of flashblocks sent to all subscribers and the total seconds that took.
    """
    links = list(links)
    counters = [link.counters for _, link, _ in links]
    lines: list[str] = []
    for name, value in msgspec.to_builtins(serving).items():
        lines += _format_metric(name, "counter", [("", value)])
    lines += _format_metric("active_connections", "gauge", [("", active)])
    lines += _format_metric(
        "connections_by_app", "counter", [(_format_label("app", app), count) for app, count in by_app.items()]
    )
    connected = sum(link.connected for _, link, _ in links)
    lines += _format_metric("upstream_connections", "gauge", [("", connected)])
    attempts = sum(c.attempts for c in counters)
    successes = sum(c.connects for c in counters)
    lines += _format_metric("upstream_connection_attempts", "counter", [("", attempts)])
    lines += _format_metric("upstream_connection_successes", "counter", [("", successes)])
    lines += _format_metric("upstream_connection_failures", "counter", [("", attempts - successes)])
    errors = sum(c.losses + c.malformed for c in counters) + sum(malformed for _, _, malformed in links)
    lines += _format_metric("upstream_errors", "counter", [("", errors)])
    messages = [(_format_label("upstream", redact_secrets(url)), link.counters.received) for url, link, _ in links]
    lines += _format_metric("upstream_messages", "counter", messages)
    count, seconds = fan_outs
    lines += _format_metric("broadcast_queue_size", "gauge", [("", queued_max)])
    lines += _format_metric("message_send_duration", "summary", [("_sum", round(seconds, 6)), ("_count", count)])
    for name, value in msgspec.to_builtins(stream).items():
        lines += _format_metric(f"stream_{name}", "counter", [("", value)])
    if age_s is not None:
        lines += _format_metric("last_flashblock_age_seconds", "gauge", [("", round(age_s, 3))])
    return ("\n".join(lines) + "\n").encode()


def as_openmetrics(text: bytes) -> bytes:
    """Convert to OpenMetrics by typing counters as `unknown`, since their upstream names lack the `_total` suffix."""
    return text.replace(b" counter\n", b" unknown\n")


def _format_metric(name: str, kind: str, samples: Iterable[tuple[str, float]]) -> list[str]:
    return [f"# TYPE {PREFIX}{name} {kind}", *(f"{PREFIX}{name}{label} {value}" for label, value in samples)]


def _format_label(name: str, value: str) -> str:
    escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'{{{name}="{escaped}"}}'


def add_global_labels(text: bytes, labels: Mapping[str, str]) -> bytes:
    """Return the Prometheus text with these labels added to every sample."""
    if not labels:
        return text
    more = ",".join(_format_label(name, value)[1:-1] for name, value in labels.items())
    return b"\n".join(_with_labels(line, more) for line in text.split(b"\n"))


def _with_labels(line: bytes, more: str) -> bytes:
    if not line or line.startswith(b"#"):
        return line
    end = line.index(b" ")
    brace = line.find(b"{", 0, end)
    if brace >= 0:
        return line[: brace + 1] + more.encode() + b"," + line[brace + 1 :]
    return line[:end] + b"{" + more.encode() + b"}" + line[end:]
