"""``flashblocks down``: stop a cluster and wait until its processes and temporary files are gone."""

import argparse
import asyncio
from pathlib import Path

from flashblocks.actors.cluster.endpoints import read_endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.ray_nodes import watched_addresses
from flashblocks.actors.cluster.run_directory import RunDirectory, all_runs, running_clusters
from flashblocks.actors.component.switches import SWITCHES_FILE_SUFFIX
from flashblocks.actors.hosts.known_clusters import find_responding_clusters
from flashblocks.actors.hosts.start import (
    MissingRayToken,
    TeardownResult,
    find_clusters,
    rediscover_clusters,
    tear_down,
)
from flashblocks.actors.local.start import stop
from flashblocks.cli.discovery import DEFAULT_NAME, describe_missing_ray, parse_name
from flashblocks.cli.output import CommandError, print_line, print_notice


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks down`` to *parser*."""
    parser.add_argument(
        "--name",
        type=parse_name,
        default=None,
        help="name of the cluster to stop (default: the only one, else the one named 'default')",
    )
    parser.add_argument(
        "--address",
        metavar="RAY",
        default=None,
        help="Ray address of a multi-host cluster, or 'auto' on a Ray host; a cluster that is not named 'default' "
        "then needs --name (default: read from the run directory)",
    )
    parser.add_argument(
        "--all", action="store_true", help="stop all clusters of this user and clean up after crashed ones"
    )
    parser.add_argument(
        "--stop-ray",
        action="store_true",
        help="on the head of a multi-host cluster: also stop Ray on every host, until the next 'ray up'",
    )


def run(options: argparse.Namespace) -> int:
    """Stop the selected clusters. Exit with 0 even if none was running, and with 1 if anything may be left."""
    if options.all and (options.name is not None or options.address is not None):
        print_notice("--all has no effect with --name or --address")
    if options.stop_ray:
        return _stop_with_ray(options)
    runs = _select(options)
    status = _stop_all(runs, options)
    if not runs and not status:
        print_line("nothing is running")
        if hint := describe_missing_ray():
            print_line(hint)
        elif watched_addresses():
            print_line(
                "to stop a multi-host cluster whose files this host lost: flashblocks down --address auto [--name NAME]"
            )
    return status


def _stop_with_ray(options: argparse.Namespace) -> int:
    from flashblocks.cli.stop_ray import check_no_other_cluster, find_head, stop_ray

    head = find_head()
    rediscover_clusters()
    runs = _select(options)
    check_no_other_cluster([each.name for each in runs])
    status = _stop_all(runs, options)
    if any(each.is_multi_host() for each in runs):  # its files are kept only if it is still running
        return 1
    return max(status, stop_ray(head))


def _select(options: argparse.Namespace) -> list[RunDirectory]:
    if options.address is not None:
        return [RunDirectory(options.name or DEFAULT_NAME)]
    if options.all:
        rediscover_clusters()
    else:
        find_clusters(options.name)
    runs = list(all_runs())
    if options.name is not None:
        runs = [RunDirectory(options.name)]
    elif not options.all and len(runs) > 1:
        runs = [run for run in runs if run.name == DEFAULT_NAME] or runs
        if len(runs) > 1:
            names = ", ".join(run.name for run in runs)
            raise CommandError(f"several clusters are running; use --all, or --name with one of: {names}")
    return runs


def _stop_all(runs: list[RunDirectory], options: argparse.Namespace) -> int:
    """Stop *runs*. Fail also if a cluster that the user may have meant is still running."""
    status = 0
    has_found_one = False
    left: set[str] = set()
    for directory in runs:
        if options.address is not None or directory.is_multi_host():
            result = _tear_down(directory, options)
            status |= bool(result.error or result.silent or result.is_still_running)
            has_found_one |= result.actors > 0
            left = set(result.others)
        else:
            has_found_one |= directory.is_running()
            status |= _stop(directory)
    if status or (has_found_one and (options.name is not None or not options.all)):
        return status
    left |= find_responding_clusters()
    left |= {name for name in running_clusters() if options.address is None or name == runs[0].name}
    if options.name is not None:
        left &= {options.name}
    for name in sorted(left):
        print_notice(f"flashblocks down: {name} is still running; {_describe_stop(name, options)}")
    return 1 if left else 0


def _describe_stop(name: str, options: argparse.Namespace) -> str:
    if RunDirectory(name).is_running():
        return f"stop it with: flashblocks down --name {name}"
    command = f"flashblocks down --name {name} --address {options.address or 'auto'}"
    if describe_missing_ray():
        return f"start Ray on this host with its systemd unit or with `ray up`, and then run: {command}"
    return f"stop it with: {command}"


def _stop(directory: RunDirectory) -> int:
    existed = directory.is_recorded()
    switches = _describe_kept_switches(directory)
    try:
        was_running = stop(directory)
    except ClusterError as error:
        print_notice(f"flashblocks down: {error}")
        return 1
    if directory.is_recorded():
        print_notice(f"flashblocks down: {directory.path} is still in use, or cannot be removed")
        return 1
    print_line(_format_result(directory.name, was_running, existed))
    if not existed and (hint := describe_missing_ray()):
        print_line(hint)
    for line in switches:
        print_notice(line)
    return 0


def _describe_kept_switches(directory: RunDirectory) -> list[str]:
    """Return lines about the operator switches that the next start on this cluster's data directory will restore."""
    state = directory.read_state()
    endpoints = read_endpoints(directory.endpoints)
    if state is None or endpoints is None or state.temporary_data or not directory.is_running():
        return []
    if not any(Path(state.data_dir).glob(f"*/*/*{SWITCHES_FILE_SUFFIX}")):
        return []
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.cli.status.snapshot import take_snapshot_and_close
    from flashblocks.cli.status.switches import describe_switches

    lines = describe_switches(asyncio.run(take_snapshot_and_close(ClusterClient(directory.endpoints), endpoints)))
    kept = f"'flashblocks up --data-dir {state.data_dir}' restores these switches, except for a leader override"
    return [*lines, kept] if lines else []


def _tear_down(directory: RunDirectory, options: argparse.Namespace) -> TeardownResult:
    print_notice(f"{directory.name}: stopping actors on all hosts …")
    try:
        result = tear_down(directory, options.address or "")
    except MissingRayToken as error:
        print_notice(f"flashblocks down: {error}")
        return TeardownResult(error=str(error))
    for line in format_teardown(directory, result, keeps_ray=not options.stop_ray):
        print_line(line)
    return result


def format_teardown(directory: RunDirectory, result: TeardownResult, *, keeps_ray: bool = True) -> list[str]:
    """Return output lines that summarize a multi-host teardown, including hosts that need manual cleanup."""
    name = directory.name
    if result.is_still_running:
        reason = f"Ray did not respond ({result.error})" if result.error else "that Ray cluster has none of its actors"
        return [f"{name}: still running, and nothing was changed: {reason}. Check Ray on the head, and try again"]
    if result.error:
        return [
            f"{name}: Ray did not respond ({result.error}); only this host's files were removed. "
            f"To stop the chain once Ray responds: flashblocks down --name {name} --address auto"
        ]
    ray = "; Ray is still running" if keeps_ray else ""
    lines = [f"{name}: {result.actors} actors stopped, files removed on {len(result.cleaned)} hosts{ray}"]
    if result.silent:
        left = " and ".join(filter(None, (str(directory.path), result.temporary_data_dir)))
        lines.append(f"{name}: no response from {', '.join(result.silent)}: remove {left} there manually")
    return lines


def _format_result(name: str, was_running: bool, existed: bool) -> str:
    if was_running:
        return f"{name}: stopped; no process, port or temporary file is left"
    return f"{name}: was not running; cleaned up after a crash" if existed else f"{name}: was not running"
