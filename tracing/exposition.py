"""Encode a component's Prometheus metrics, and merge the expositions of several components."""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import CounterMetricFamily, Metric

from flashblocks.tracing.log_repeats import RepeatLimiter
from flashblocks.tracing.sink_queue import dropped

SUFFIXES = ("_bucket", "_count", "_sum", "_created", "_total")
_LABELS = r'\{(?:[^"{}]|"(?:[^"\\]|\\.)*")*\}'
_NUMBERS = r" [-+0-9NIe.][-+0-9A-Za-z. ]*"
_SAMPLE = re.compile(rf"([a-zA-Z_:][a-zA-Z0-9_:]*)({_LABELS})?({_NUMBERS})( ?# {_LABELS}{_NUMBERS})?")
OPENMETRICS_END = "# EOF\n"


class _WithDrops(CollectorRegistry):
    """A registry's metrics, followed by the counts of the lines and spans that this process has dropped."""

    def __init__(self, registry: CollectorRegistry) -> None:
        super().__init__()
        self._registry = registry

    def collect(self) -> Iterator[Metric]:
        yield from self._registry.collect()
        drops = CounterMetricFamily(
            "flashblocks_telemetry_dropped", "Log lines or spans that a sink did not take", labels=["sink"]
        )
        for sink, count in dropped.items():
            drops.add_metric([sink.value], count)
        yield drops
        yield CounterMetricFamily(
            "flashblocks_log_lines_suppressed",
            "Repeated warnings and errors that were not logged",
            RepeatLimiter.suppressed_in_process,
        )


def encoder_for(accept: str) -> tuple[Callable[[CollectorRegistry], bytes], str]:
    """Return the encoder and content type for an Accept header. An invalid header selects plain text.

    The encoder adds the process's counts of dropped telemetry.
    """
    try:
        encode, content_type = choose_encoder(accept if accept.isascii() else "")  # the value is echoed in the response
    except TypeError, ValueError:  # the version is not a number
        encode, content_type = choose_encoder("")
    return lambda registry: encode(_WithDrops(registry)), content_type


def merge(parts: Iterable[tuple[Mapping[str, str], str]], *, openmetrics: bool = False) -> str:
    """Merge (labels, exposition) pairs. Each family appears once, and each sample gets its part's labels.

    Invalid lines are dropped. Exemplars are kept only with `openmetrics`, since the plain text format has none.
    """
    heads: dict[str, list[str]] = {}
    samples: dict[str, list[str]] = {}
    for labels, text in parts:
        added = ",".join(f'{name}="{_escape_label_value(value)}"' for name, value in labels.items())
        for line in text.splitlines():
            if line.startswith(("# HELP ", "# TYPE ")):
                family = line.split(" ", 3)[2]
                head = heads.setdefault(family, [])
                if not any(each.startswith(line[:7]) for each in head):
                    head.append(line)
            elif (found := _SAMPLE.fullmatch(line)) is not None:
                name, own, rest, exemplar = found.groups()
                if openmetrics and exemplar is not None:
                    rest = rest.rstrip() + " " + exemplar.strip()
                inside = added if own is None or own == "{}" else f"{own[1:-1].rstrip(',')},{added}"
                samples.setdefault(_family_name(name, heads), []).append(f"{name}{{{inside}}}{rest}")
    lines = [line for family in samples for line in (*heads.get(family, ()), *samples[family])]
    return "\n".join(lines) + "\n" + (OPENMETRICS_END if openmetrics else "")


def _family_name(name: str, heads: Mapping[str, object]) -> str:
    if name not in heads:
        for suffix in SUFFIXES:
            if name.endswith(suffix) and name.removesuffix(suffix) in heads:
                return name.removesuffix(suffix)
    return name


def _escape_label_value(value: str) -> str:
    return value.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
