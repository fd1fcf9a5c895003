"""An agent's responses with the trace files and logs of its host. `host_traces` sends the requests."""

import zlib
from typing import Any

import msgspec

from flashblocks.actors.cluster.host_requests import HostPaths
from flashblocks.actors.operations.period_files import read_period
from flashblocks.tracing.events import read_events
from flashblocks.tracing.reader import read_files
from flashblocks.tracing.window import read_window


def read_trace_spans(host: HostPaths, needle: str) -> bytes:
    """Return the packed spans of this host's batches that contain *needle*."""
    return _pack(read_files(host.data_dir, needle))


def read_trace_window(host: HostPaths, since: float, until: float) -> bytes:
    """Return the packed `Window` of this host's files."""
    return _pack(read_window(host.data_dir, since, until))


def read_host_events(host: HostPaths, since: float, until: float) -> bytes:
    """Return the packed spans of this host's events that overlap a period."""
    return _pack(read_events(host.data_dir, since, until))


def read_host_period(host: HostPaths, since: float, until: float, with_logs: bool) -> bytes:
    """Return the packed `PeriodFiles` of this host."""
    return _pack(read_period(host.data_dir, since, until, with_logs))


def _pack(value: Any) -> bytes:
    return zlib.compress(msgspec.json.encode(value), level=1)  # a host's files must fit into one message
