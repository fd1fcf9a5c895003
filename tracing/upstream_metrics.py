"""Metrics with exactly the names of the upstream components, so that existing dashboards work unchanged.

prometheus-client appends `_total` to every counter. Upstream's Rust exporter does not, and it exports histograms as
summaries with quantiles, so this collector writes the samples itself.
"""

from collections import defaultdict, deque
from collections.abc import Iterable

from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from flashblocks._version import package_version

SAMPLES_KEPT_MAX = 1024
QUANTILES = (0.0, 0.5, 0.9, 0.95, 0.99, 0.999, 1.0)

Labels = tuple[tuple[str, str], ...]


class UpstreamMetrics(Collector):
    """Counters, gauges and summaries that are created on first use. `prefix` is prepended to every name."""

    def __init__(self, prefix: str) -> None:
        self._prefix = prefix
        self._values: defaultdict[str, dict[Labels, float]] = defaultdict(dict)
        self._gauges: set[str] = set()
        self._samples: defaultdict[str, dict[Labels, deque[float]]] = defaultdict(dict)
        self._sums: defaultdict[tuple[str, Labels], tuple[float, int]] = defaultdict(lambda: (0.0, 0))

    def declare(
        self, *, counters: Iterable[str] = (), gauges: Iterable[str] = (), summaries: Iterable[str] = ()
    ) -> None:
        """Export these metrics as zero from startup, so that dashboards need not wait for the first event."""
        for name in counters:
            self._values[name].setdefault((), 0)
        for name in gauges:
            self._gauges.add(name)
            self._values[name].setdefault((), 0)
        for name in summaries:
            self._samples[name].setdefault((), deque(maxlen=SAMPLES_KEPT_MAX))

    def count(self, name: str, amount: float = 1, **labels: str) -> None:
        """Add to a counter."""
        row = self._values[name]
        key = tuple(sorted(labels.items())) if labels else ()
        row[key] = row.get(key, 0) + amount

    def set_count(self, name: str, amount: float, **labels: str) -> None:
        """Set a counter whose value is maintained elsewhere."""
        self._values[name][tuple(sorted(labels.items()))] = amount

    def gauge(self, name: str, value: float, **labels: str) -> None:
        """Set a gauge."""
        self._gauges.add(name)
        self._values[name][tuple(sorted(labels.items()))] = value

    def observe(self, name: str, value: float, **labels: str) -> None:
        """Add a value to a summary. Quantiles cover the most recent values; sum and count cover all."""
        key = tuple(sorted(labels.items())) if labels else ()
        samples = self._samples[name].get(key)
        if samples is None:
            samples = self._samples[name][key] = deque(maxlen=SAMPLES_KEPT_MAX)
        samples.append(value)
        total, number = self._sums[name, key]
        self._sums[name, key] = total + value, number + 1

    def value(self, name: str, **labels: str) -> float:
        """Return the current value of a counter or gauge, or 0 if it was never set."""
        return self._values[name].get(tuple(sorted(labels.items())), 0)

    def collect(self) -> Iterable[Metric]:
        """Yield all metrics. Called by the Prometheus registry."""
        for name, row in self._values.items():
            full = self._prefix + name
            metric = Metric(full, name.replace("_", " "), "gauge" if name in self._gauges else "unknown")
            for labels, value in row.items():
                metric.add_sample(full, dict(labels), value)
            yield metric
        for name, rows in self._samples.items():
            full = self._prefix + name
            metric = Metric(full, name.replace("_", " "), "summary")
            for labels, samples in rows.items():
                ordered = sorted(samples)
                for quantile in QUANTILES if ordered else ():
                    value = ordered[min(len(ordered) - 1, int(quantile * len(ordered)))]
                    metric.add_sample(full, {**dict(labels), "quantile": f"{quantile:g}"}, value)
                total, number = self._sums[name, labels]
                metric.add_sample(f"{full}_sum", dict(labels), total)
                metric.add_sample(f"{full}_count", dict(labels), number)
            yield metric


def version_info(prefix: str = "") -> UpstreamMetrics:
    """Return the `builder_info` gauge of the builder and rollup-boost. It is always 1, with the version as a label.

    The build timestamp and git SHA labels are empty, since there is no build step.
    """
    info = UpstreamMetrics(prefix)
    info.gauge("builder_info", 1, version=package_version(), build_timestamp="", git_sha="")
    return info
