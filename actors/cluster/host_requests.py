"""Requests that run on one host: in its agent, or in the supervisor of a single-machine cluster."""

import asyncio
import pkgutil
from pathlib import Path
from typing import Any, NamedTuple

from flashblocks.actors.cluster.requests import find_handler
from flashblocks.actors.component.fault_times import record_fault

HOST_HANDLERS: dict[str, str] = {
    "start-copy": "flashblocks.actors.operations.backup_source:start_copy",
    "read-copy": "flashblocks.actors.operations.backup_source:read_copy",
    "stop-copy": "flashblocks.actors.operations.backup_source:stop_copy",
    "remove-instances": "flashblocks.actors.cluster.storage.own_files:remove_instances",
    "inspect-installation": "flashblocks.actors.operations.installation:inspect_installation",
    "read-start-error": "flashblocks.actors.operations.installation:read_start_error",
    "read-trace-spans": "flashblocks.actors.operations.traces:read_trace_spans",
    "read-trace-window": "flashblocks.actors.operations.traces:read_trace_window",
    "read-events": "flashblocks.actors.operations.traces:read_host_events",
    "read-period": "flashblocks.actors.operations.traces:read_host_period",
    "read-trace-changes": "flashblocks.actors.hosts.jaeger:read_trace_changes",
    "read-trace-history": "flashblocks.actors.hosts.jaeger_history:read_trace_history",
    "read-source-address": "flashblocks.actors.hosts.collector_relay:read_source_address",
    "record-event": "flashblocks.actors.cluster.event_recorder:record_host_event",
    "record-fault": "flashblocks.actors.cluster.host_requests:record_host_fault",
    "fault": "flashblocks.actors.hosts.fault_requests:handle_fault_request",
}
"""``module:function`` by request name. The function takes a `HostPaths` and the request's arguments, and may block."""


class HostPaths(NamedTuple):
    """The cluster's directories on this host."""

    data_dir: Path
    run_dir: Path


def record_host_fault(host: HostPaths, group: str) -> None:
    """Record that a fault is being injected into *group*, which may run on another host."""
    record_fault(host.run_dir, group)


async def handle_host_request(host: HostPaths, name: str, arguments: dict[str, Any]) -> Any:
    """Import the handler of the request *name* and run it in a thread."""
    location = find_handler(HOST_HANDLERS, name)
    return await asyncio.to_thread(lambda: pkgutil.resolve_name(location)(host, **arguments))
