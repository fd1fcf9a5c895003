"""``flashblocks replace-host``: move the components of a permanently lost host to another host."""

from __future__ import annotations

import argparse
import subprocess
import sys

import orjson

from flashblocks.actors.hosts.start import MissingRayToken, checked_driver_environment
from flashblocks.cli.discovery import DEFAULT_NAME, add_name_option, find_cluster
from flashblocks.cli.output import CommandError, print_line


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks replace-host`` to *parser*."""
    add_name_option(parser)
    parser.add_argument(
        "--address",
        metavar="RAY",
        default=None,
        help="Ray address of the cluster, or 'auto' on a Ray host (default: read from the run directory)",
    )
    parser.add_argument("old", metavar="OLD", help="address of the lost host")
    parser.add_argument("new", metavar="NEW", help="address of the replacement host, where Ray must be running")


def run(options: argparse.Namespace) -> int:
    """Replace the host, printing progress until all components have their new settings."""
    name = options.name or DEFAULT_NAME
    address = options.address
    if address is None:
        name, address = _local_cluster(options.name)
    try:
        environment = checked_driver_environment()
    except MissingRayToken as error:
        raise CommandError(str(error)) from None
    command = [sys.executable, "-P", "-m", "flashblocks.actors.hosts.replace"]
    command += [name, address, options.old, options.new]
    failed = ""
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if not line.startswith(b"{"):  # skip Ray's own log lines
                continue
            event = orjson.loads(line)
            if event["event"] == "failed":
                failed = event["error"]
            elif text := format_event(event):
                print_line(text)
    if failed or process.returncode:
        raise CommandError(failed or f"the replacement failed (exit status {process.returncode})")
    print_line(f"{name}: replaced {options.old} with {options.new}; update cluster.yaml to match")
    return 0


def _local_cluster(name: str | None) -> tuple[str, str]:
    """Return the name and Ray address of the multi-host cluster whose run directory is on this host."""
    directory = find_cluster(name)
    state = directory.read_state()
    if state is None or not state.ray_address:
        raise CommandError(f"the cluster {directory.name!r} runs on a single machine; it has no hosts to replace")
    return directory.name, state.ray_address


def format_event(event: dict[str, object]) -> str:
    """Return the output line for a controller event, or "" if the event is not shown."""
    match event["event"]:
        case "ordered":
            return f"cluster spec version {event['version']} delivered to {event['hosts']} hosts"
        case "renewing":
            return f"{event['host']}: restarting with the new addresses"
        case "preparing":
            return f"{event['component']}: {event['task']}, {event['percent']} %"
        case "renewed":
            return f"{event['host']}: serving"
        case "host-silent":
            return f"{event['address']}: not responding; it will be updated when it returns"
    return ""
