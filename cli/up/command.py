"""``flashblocks up``: start a cluster, print its progress, then show a live view until Ctrl-C."""

import argparse
import asyncio
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Coroutine, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any

import msgspec
import psutil

from flashblocks.actors.cluster.endpoints import Endpoints, Process, read_endpoints
from flashblocks.actors.cluster.jaeger import JAEGER, V1_WARNING, JaegerError, find_jaeger
from flashblocks.actors.cluster.ownership import OWNER_VARIABLE
from flashblocks.actors.cluster.placement_warnings import describe_placement
from flashblocks.actors.cluster.plan import GENESIS_FILE, ClusterOptions, OptionsError, parse_block_time
from flashblocks.actors.cluster.ports import INSTANCE_STEP, RPC_PORT, NoFreePorts
from flashblocks.actors.cluster.progress import WARNING_EVENT
from flashblocks.actors.cluster.reaper import raylet_gcs_addresses
from flashblocks.actors.cluster.run_directory import MARKER_VARIABLE, AlreadyRunning
from flashblocks.actors.cluster.storage.data_directory import ChainMismatch, CustomGenesis, read_custom_genesis
from flashblocks.actors.cluster.storage.failed_start import undone_unless_started
from flashblocks.actors.cluster.storage.own_files import own_paths
from flashblocks.actors.cluster.storage.preflight import DirectoryInUse
from flashblocks.actors.cluster.storage.stored_cluster import undo_first_start
from flashblocks.actors.component.aliases import parse_duration_s
from flashblocks.actors.component.chain_files import CHAIN_FILE, parse_chain_id, read_chain_id
from flashblocks.actors.component.host_health import with_host_problems
from flashblocks.actors.component.log_levels import LOG_LEVELS, parse_log_level
from flashblocks.actors.component.startup_progress import ProgressReporter
from flashblocks.actors.component.urls import url_argument
from flashblocks.actors.hosts import start as multi_host
from flashblocks.actors.hosts.start import MissingRayToken, MultiHostClusterHandle
from flashblocks.actors.local.start import LocalClusterHandle, start
from flashblocks.cli.init_process import limit_shutdown_time
from flashblocks.cli.output import (
    INTERRUPTED_STATUS,
    CommandError,
    is_output_lost,
    print_json,
    print_line,
    print_notice,
)
from flashblocks.cli.status.cluster_warnings import (
    PUBLIC_KEYS_NOTICE,
    describe_public_keys,
    describe_ray_head,
    describe_warnings,
)
from flashblocks.cli.status.unfinished import describe_unfinished, find_unfinished
from flashblocks.cli.up import access_options, fork_options
from flashblocks.cli.up.first_flashblock import StartFailed, read_launched, wait_for_first_flashblock
from flashblocks.cli.up.start_progress import progress_events
from flashblocks.cli.up.summary import format_summary
from flashblocks.execution.block.genesis_files import UPGRADES
from flashblocks.tracing.cluster_variables import check_variables, has_otel_variables
from flashblocks.tracing.collector_variables import collector_variables, parse_collector_url
from flashblocks.wire.forwarded_for import is_loopback
from flashblocks.wire.genesis_outline import is_large_file
from flashblocks.wire.named_values import RepeatedName, unique_dict

RPC_NODE_READY_S_MAX = 60.0
RPC_NODE_POLL_S = 0.1
SNAPSHOT_INTERVAL_S = 1.0
DRAW_INTERVAL_S = 0.2
STATUS_LINE_INTERVAL_S = 5.0
LIVE_ROWS_MIN = 2
STORED_FIELDS = (
    *("groups", "proxies", "rpc_nodes", "ingresses"),
    *("keep_blocks", "rewindable", "round_trip_ms", "overrides"),
)
"""The options whose default is what the data directory has stored."""
EXTERNAL_BINARY_HELP = {
    "op-node": "op-node binary or command to run, or the URL of a running op-node",
    "fallback-el": "op-geth or op-reth binary or command to run as the fallback EL, or the URLs of a running one",
    "conductor": "op-conductor binary or command to run; must cover all groups",
    "rollup-boost": "rollup-boost binary or command to run",
    "builder": "op-rbuilder binary or command to run as the builder",
    "batcher": "op-batcher binary or command that posts the chain to L1; requires --op-node for all groups",
}
START_ERRORS = (
    OptionsError,
    JaegerError,
    AlreadyRunning,
    DirectoryInUse,
    NoFreePorts,
    MissingRayToken,
    ChainMismatch,
    OSError,
)
"""Exceptions that prevent a start and are reported as a one-line error."""
STOP_SIGNALS = (signal.SIGTERM, signal.SIGHUP)


def configure(parser: argparse.ArgumentParser, _: list[str]) -> None:
    """Add the options of ``flashblocks up`` to *parser*, with the defaults of `ClusterOptions`."""
    defaults = ClusterOptions()
    _add_general_options(parser.add_argument_group("cluster"), defaults)
    _add_size_options(parser.add_argument_group("cluster size"), defaults)
    _add_chain_options(parser.add_argument_group("chain"), defaults)
    fork_options.configure(parser)
    _add_external_options(
        parser.add_argument_group(
            "external binaries",
            "Replace built-in components with upstream programs. Prefix a value with group numbers, as in "
            "0,2=PROGRAM, to apply it to those groups only. Options that take a PROGRAM can be repeated.",
        )
    )
    access_options.configure(parser.add_argument_group("network access"), defaults)
    _add_multi_host_options(parser.add_argument_group("multiple hosts"), defaults)
    _add_observability_options(parser.add_argument_group("logs, traces and live page"), defaults)


def _add_general_options(group: argparse._ArgumentGroup, defaults: ClusterOptions) -> None:
    group.add_argument(
        "--name", default=defaults.name, help="name of the cluster; clusters with different names can run side by side"
    )
    group.add_argument(
        "--data-dir",
        type=Path,
        metavar="DIR",
        help="directory that keeps the chain across restarts (default: a temporary one, deleted on exit)",
    )
    group.add_argument(
        "--port",
        type=int,
        default=defaults.rpc_port,
        metavar="N",
        help=f"port of the JSON-RPC endpoint; each further rpc-node adds {INSTANCE_STEP} "
        f"(default: {RPC_PORT}, or another if that is in use or the cluster has a --name)",
    )
    group.add_argument(
        "--set",
        dest="overrides",
        action="append",
        metavar="COMPONENT.KEY=VALUE",
        help="give a setting to every instance of a component, as in builder.max_gas_per_txn=5000000; can be repeated "
        "for other settings, and replaces all settings that --data-dir has stored; --set '' removes them; "
        "'flashblocks run COMPONENT --help' describes the settings (default: as before in --data-dir, else none)",
    )
    group.add_argument(
        "--detach",
        action="store_true",
        help="return once the chain is running and leave it in the background; stop it with 'flashblocks down'",
    )
    group.add_argument(
        "--json", action="store_true", help="print only endpoints.json to stdout, once the chain is running"
    )


def _add_size_options(group: argparse._ArgumentGroup, defaults: ClusterOptions) -> None:
    counts = (
        ("--groups", defaults.groups, "number of sequencer groups; one leads, and a majority must be running"),
        ("--proxies", defaults.proxies, "number of websocket-proxies, which serve the flashblock stream"),
        ("--rpc-nodes", defaults.rpc_nodes, "number of Flashblocks-aware JSON-RPC nodes"),
        (
            "--ingresses",
            defaults.ingresses,
            "number of ingresses, which validate transactions and forward them to pools",
        ),
    )
    for flag, default, text in counts:
        per_host = "" if flag == "--groups" else ", and at least one for each edge host"
        stored = f"(default: that of the cluster in --data-dir, else {default}{per_host})"
        group.add_argument(flag, type=int, metavar="N", help=f"{text} {stored}")


def _add_chain_options(group: argparse._ArgumentGroup, defaults: ClusterOptions) -> None:
    group.add_argument(
        "--block-time",
        type=parse_block_time,
        metavar="S",
        help="time between blocks, in whole seconds; or 0.2 for a single-flashblock block every 200 ms "
        f"(default: that of the chain in --data-dir, 0.2 for a fork of such a chain, else {defaults.block_time_s})",
    )
    group.add_argument(
        "--flashblock-time",
        type=int,
        default=defaults.flashblock_time_ms,
        metavar="MS",
        help="time between flashblocks, in milliseconds",
    )
    group.add_argument(
        "--chain-id",
        type=int,
        metavar="ID",
        help="chain id of a new chain; on a fork with the live chain's id, what you sign is also valid there "
        f"(default: that of the genesis; for a fork 31337, or 1337 if that is the live id; else {defaults.chain_id})",
    )
    group.add_argument(
        "--genesis",
        type=Path,
        metavar="FILE",
        help="genesis file from op-deployer, geth or reth (default: a generated development genesis)",
    )
    group.add_argument(
        "--alloc",
        type=Path,
        metavar="FILE",
        help="accounts and contracts to add to the genesis, from vm.dumpState, anvil --dump-state or another genesis "
        "(default: none)",
    )
    group.add_argument(
        "--upgrade",
        type=_parse_upgrade,
        action="append",
        default=[],
        metavar="FORK@+60s",
        help=f"activate a network upgrade ({', '.join(UPGRADES)}) after a delay from now, in seconds or as a duration "
        "such as 1m30s; can be repeated (default: none)",
    )
    group.add_argument(
        "--dev",
        dest="rewindable",
        type=_parse_boolean,
        nargs="?",
        const=True,
        metavar="false",
        help="run a development chain, with anvil's test methods for snapshots, mining, time and state; "
        "--dev=false runs a stored one without them (default: as before in --data-dir, else false)",
    )
    group.add_argument(
        "--keep-blocks",
        type=int,
        metavar="N",
        help="delete the blocks and states that are more than N blocks behind the head, once they are finalized, "
        "which takes 13 minutes on the simulated L1; 0 keeps all (default: as before in --data-dir, else 0)",
    )
    group.add_argument(
        "--skip-gap",
        action="store_true",
        help="continue the chain in --data-dir at the current time, instead of building the blocks that it missed "
        "while stopped; external binaries cannot follow such a chain, now or later",
    )


def _add_external_options(group: argparse._ArgumentGroup) -> None:
    for component, text in EXTERNAL_BINARY_HELP.items():
        default = "no batcher" if component == "batcher" else "built-in"
        group.add_argument(f"--{component}", metavar="PROGRAM", action="append", help=f"{text} (default: {default})")
    group.add_argument(
        "--l1",
        type=url_argument,
        metavar="URL",
        default="",
        help="L1 RPC URL for external op-nodes (default: a simulated L1)",
    )


def _add_multi_host_options(group: argparse._ArgumentGroup, defaults: ClusterOptions) -> None:
    group.add_argument(
        "--address",
        metavar="RAY",
        help="deploy to the running Ray cluster at this address, or 'auto' on one of its hosts "
        "(default: run on this machine only)",
    )
    group.add_argument(
        "--wait",
        type=int,
        default=0,
        metavar="S",
        help="with --address: seconds to wait for the hosts that the cluster in --data-dir ran on, or else for one "
        "host per group plus the edge hosts, before using those available",
    )
    group.add_argument(
        "--port-offset",
        type=int,
        default=0,
        metavar="N",
        help="with --address: number added to every port, so that a second cluster can share the hosts",
    )
    group.add_argument(
        "--round-trip",
        dest="round_trip_ms",
        type=int,
        metavar="MS",
        help="scale Raft's timeouts for this round trip between sequencer hosts, in milliseconds; 0 measures it "
        f"(default: as before in --data-dir, else {defaults.round_trip_ms})",
    )


def _add_observability_options(group: argparse._ArgumentGroup, defaults: ClusterOptions) -> None:
    group.add_argument(
        "--log-level",
        type=_parse_log_level,
        choices=LOG_LEVELS,
        default=defaults.log_level,
        help="lowest level that the components log",
    )
    group.add_argument(
        "--otlp",
        type=_parse_collector_url,
        metavar="URL",
        help="also export traces to this OTLP collector, such as http://127.0.0.1:4318, whatever the OTEL_* variables "
        "say (default: to files, and to the collector that those name)",
    )
    group.add_argument(
        "--jaeger",
        nargs="?",
        const=JAEGER,
        metavar="PATH",
        help="run this binary of Jaeger v2 or 1.x, or 'jaeger' or 'jaeger-all-in-one' from the PATH, or else that "
        "of 'flashblocks jaeger install', on loopback with the cluster and send it the traces; with --address, run "
        "this on the head, where Jaeger is installed if it is missing and also receives the hosts' spans "
        "(default: no Jaeger)",
    )
    group.add_argument(
        "--dashboard",
        action="store_true",
        help="run Ray with its dashboard, for 'ray status' and 'ray list'; slower, and needs ray[default]",
    )
    group.add_argument("--no-page", action="store_true", help="do not serve the live web page")


def _parse_upgrade(text: str) -> tuple[str, int]:
    """Parse a value such as `karst@+1m30s` into the upgrade name and its Unix activation time."""
    fork, _, after = text.partition("@+")
    if fork not in UPGRADES:
        raise argparse.ArgumentTypeError(f"expected a value such as {UPGRADES[0]}@+60s, got {text!r}")
    try:
        return fork, round(time.time() + parse_duration_s(after, "s"))
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _upgrades(options: argparse.Namespace) -> dict[str, int]:
    try:
        return unique_dict(options.upgrade)
    except RepeatedName as error:
        raise CommandError(f"--upgrade: {error}", status=2) from None


def _parse_boolean(text: str) -> bool:
    try:
        return msgspec.convert(text, bool, strict=False)
    except msgspec.ValidationError:
        raise argparse.ArgumentTypeError(f"expected true or false, got {text!r}") from None


def _parse_collector_url(text: str) -> str:
    try:
        return text and parse_collector_url(text)  # a script may pass an empty variable for no collector
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def _parse_log_level(text: str) -> str:
    try:
        return parse_log_level(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def run(options: argparse.Namespace) -> int:
    """Start the cluster and show it. Stop it on exit unless it was detached."""
    command_at = _process_started_at()
    for flag, value in (("--wait", options.wait), ("--port-offset", options.port_offset)):
        if value and options.address is None:
            print_notice(f"{flag} has no effect without --address")
    omitted = [field for field in STORED_FIELDS if getattr(options, field) is None]
    for field in omitted:
        setattr(options, field, getattr(ClusterOptions(), field))
    jaeger, jaeger_version = _find_jaeger(options)
    fork = fork_options.prepare_fork(options)
    if options.chain_id is None and options.genesis is None:
        omitted.append("chain_id")
    if options.block_time is None:
        omitted.append("block_time_s")
        options.block_time = (fork and fork.block_time_s) or ClusterOptions().block_time_s
    for path in (options.genesis, options.alloc):
        if path is not None and is_large_file(path):
            print_notice(f"reading {path} ({path.stat().st_size >> 20} MiB) …")
    try:
        custom = read_custom_genesis(options.genesis, options.alloc)
    except OptionsError as error:
        raise CommandError(str(error)) from None
    wanted = ClusterOptions(
        name=options.name,
        groups=options.groups,
        proxies=options.proxies,
        rpc_nodes=options.rpc_nodes,
        ingresses=options.ingresses,
        block_time_s=options.block_time,
        flashblock_time_ms=options.flashblock_time,
        round_trip_ms=options.round_trip_ms,
        host=options.host,
        rpc_port=options.port,
        trusted_proxy_addresses=options.trusted_proxy_addresses,
        operator_addresses=access_options.read_operator_addresses(options),
        idle_timeout_s=options.idle_timeout,
        dev_access=access_options.read_dev_access(options),
        allow_faults=options.allow_faults,
        chain_id=_chain_id(options, custom) if fork is None else fork.chain_id,
        upgrades=_upgrades(options),
        seats={
            component: choices
            for component in EXTERNAL_BINARY_HELP
            if (choices := getattr(options, component.replace("-", "_")))
        },
        l1=options.l1,
        log_level=options.log_level,
        rewindable=options.rewindable,
        keep_blocks=options.keep_blocks,
        skip_gap_before=int(command_at) if options.skip_gap else 0,
        page=not options.no_page,
        dashboard=options.dashboard,
        jaeger=jaeger,
        jaeger_version=jaeger_version,
    )
    if options.overrides:
        wanted = _with_overrides(wanted, options.overrides)
    if options.otlp:
        os.environ.update(collector_variables(os.environ, options.otlp))  # every actor's process inherits them
    check_variables()
    resumed = options.data_dir is not None and (options.data_dir / CHAIN_FILE).exists()
    started = asyncio.Event()
    with _undone_if_start_fails(options, wanted, resumed, started):
        try:
            cluster = _start(wanted, omitted, options, command_at, custom, fork)
        except START_ERRORS as error:
            raise StartFailed(str(error)) from None
        del custom  # a large alloc takes gigabytes
        for number in STOP_SIGNALS:
            signal.signal(number, _interrupt)
        status = 1
        try:
            status = asyncio.run(cancel_on_signal(_run_cluster(cluster, options, command_at, resumed, started)))
        except KeyboardInterrupt, asyncio.CancelledError:
            print_notice("stopping the cluster …")
            status = INTERRUPTED_STATUS if options.detach else 0
        finally:
            if not cluster.detached:
                limit_shutdown_time(status)
                if isinstance(cluster, MultiHostClusterHandle) and not started.is_set():
                    cluster.stop(undo=True)
                else:
                    cluster.stop()
        return status


def _with_overrides(wanted: ClusterOptions, assignments: list[str]) -> ClusterOptions:
    from flashblocks.actors.cluster.overrides import check_overrides, parse_overrides

    try:
        wanted = msgspec.structs.replace(wanted, overrides=parse_overrides(filter(None, assignments)))
        check_overrides(wanted)
    except OptionsError as error:
        raise CommandError(str(error), status=2) from None
    return wanted


@contextmanager
def _undone_if_start_fails(
    options: argparse.Namespace, wanted: ClusterOptions, resumed: bool, started: asyncio.Event
) -> Iterator[None]:
    """Undo a failed start on this machine: restore a *resumed* chain's options, or remove a new chain."""
    data_dir = options.data_dir
    if data_dir is None or options.address is not None:
        yield
    elif resumed:
        with undone_unless_started(data_dir, wanted, started.is_set, print_notice):
            yield
    else:
        paths_before = [*data_dir.glob("*"), *own_paths(data_dir)]
        try:
            yield
        except StartFailed:
            if not (options.builder and options.fallback_el):  # their stores do not show whether they hold a block
                undo_first_start(data_dir, paths_before)
            raise


def _start(
    wanted: ClusterOptions,
    omitted: list[str],
    options: argparse.Namespace,
    command_at: float,
    custom: CustomGenesis | None,
    fork: fork_options.ForkSetup | None,
) -> LocalClusterHandle | MultiHostClusterHandle:
    install_chain = None if fork is None else fork.install
    if options.address is None:
        multi_host.check_not_deployed(wanted.name, options.data_dir)
        progress = ProgressReporter(lambda report: print_notice(f"{report.task}, {report.percent} %"))
        owner = os.environ.pop(OWNER_VARIABLE, "")
        return start(wanted, options.data_dir, command_at, custom, install_chain, progress, omitted, owner)
    if wanted.dashboard:
        raise OptionsError("with --address, the Ray head runs the dashboard: flashblocks ray start --head --dashboard")
    if wanted.has_remote_dev_access:
        flag = "--insecure-dev-access" if wanted.dev_access == "open" else "--gateway-dev-access"
        raise OptionsError(f"{flag} is for a single machine; it cannot be used with --address")
    if custom is not None:
        raise OptionsError(
            "--genesis and --alloc cannot be used with --address; put genesis.json into --data-dir on one host"
        )
    return multi_host.start(
        wanted,
        options.data_dir,
        command_at,
        address=options.address,
        port_offset=options.port_offset,
        wait_s=options.wait,
        install_chain=install_chain,
        omitted=omitted,
    )


def _find_jaeger(options: argparse.Namespace) -> tuple[str, int]:
    """Return the path and the version of the Jaeger binary to run. The path is empty without --jaeger."""
    if options.jaeger is None:
        return "", ClusterOptions().jaeger_version
    if options.otlp is not None:
        raise CommandError("--jaeger and --otlp each choose the collector; use one of them", status=2)
    if "://" in options.jaeger:
        raise CommandError("--jaeger takes the path of a binary; for a running Jaeger, use --otlp URL", status=2)
    # `ray up` installs none on the head. On a machine without Ray, this start will be refused.
    if options.address is not None and options.jaeger == JAEGER and raylet_gcs_addresses(MARKER_VARIABLE):
        from flashblocks.cli.install.jaeger import install_jaeger

        with redirect_stdout(sys.stderr):
            install_jaeger(warns=False)
    try:
        return find_jaeger(options.jaeger)
    except JaegerError as error:
        raise CommandError(str(error)) from None


def _chain_id(options: argparse.Namespace, custom: CustomGenesis | None) -> int:
    """Return the chain id from --chain-id, else from the custom or stored genesis, else the default."""
    if options.chain_id is not None:
        return int(options.chain_id)
    from_genesis = parse_chain_id(custom.genesis) if custom is not None and custom.genesis is not None else 0
    from_data_dir = read_chain_id(str(options.data_dir / GENESIS_FILE)) if options.data_dir is not None else 0
    return from_genesis or from_data_dir or ClusterOptions().chain_id


def _interrupt(*_: Any) -> None:
    raise KeyboardInterrupt


async def cancel_on_signal(work: Coroutine[Any, Any, int]) -> int:
    """Await *work*, cancelling it when one of `STOP_SIGNALS` arrives.

    Raising from a signal handler is not enough: Python discards the exception if the signal interrupts a destructor.
    """
    task = asyncio.current_task()
    assert task is not None
    for number in STOP_SIGNALS:
        asyncio.get_running_loop().add_signal_handler(number, task.cancel)
    return await work


def _process_started_at() -> float:
    """Return the Unix time at which this process started, so that imports count toward the startup time."""
    since_boot_s: float = psutil.Process().create_time() - psutil.boot_time()  # the boot time is rounded to a second
    return time.time() - time.clock_gettime(time.CLOCK_BOOTTIME) + since_boot_s


async def _run_cluster(
    cluster: LocalClusterHandle | MultiHostClusterHandle,
    options: argparse.Namespace,
    command_at: float,
    resumed: bool,
    started: asyncio.Event,
) -> int:
    from flashblocks.cli.status.view import StreamView
    from flashblocks.cli.stream import follow_stream

    stream = StreamView()
    show = print_notice if options.json else print_line
    first_at, remarks = await wait_for_first_flashblock(cluster, stream, show, options.wait, resumed)
    endpoints = read_endpoints(cluster.directory.endpoints)
    if endpoints is None:
        raise CommandError("the cluster is serving but wrote no endpoints.json; see its supervisor.log")
    if first_at is not None and isinstance(cluster, LocalClusterHandle):
        for node in endpoints.rpc_nodes:
            await wait_for_rpc_node(node.name, node.http, endpoints.log_dir)
    started.set()
    if first_at is not None:
        ready_s = time.time() - command_at
        show(f"{ready_s:6.1f} s  ready; first flashblock {first_at - command_at:.1f} s after the command")
    launched, _ = read_launched(cluster.directory)
    options.rewindable = launched.rewindable
    options.rpc_nodes = launched.rpc_nodes
    for line in access_options.format_development_access(options):
        show(line)
    summary = [
        *format_summary(endpoints, launched.rewindable),
        *format_exposed_ports(options.host, endpoints, launched.has_remote_dev_access),
    ]
    if options.json:
        print_json(msgspec.to_builtins(endpoints))
    else:
        for line in (*format_hosts(endpoints), "", *fork_options.format_fork_summary(endpoints), *summary, ""):
            print_line(line)
    remarks += describe_unfinished(find_unfinished(cluster.directory, endpoints))
    remarks += describe_warnings(cluster.directory, endpoints)
    remarks += await asyncio.to_thread(describe_ray_head, endpoints.ray_address)
    voting = endpoints.groups[: launched.groups - launched.joining_groups]
    remarks += describe_placement(endpoints, [group.name for group in voting])
    remarks += describe_public_keys(endpoints)
    if options.address is None and options.jaeger is None and has_otel_variables():  # each host checks for itself
        from flashblocks.tracing.collector_check import check_collector

        remarks += await asyncio.to_thread(check_collector)
    if launched.jaeger and launched.jaeger_version == 1:
        remarks.append(V1_WARNING)
    for line in remarks:
        print_notice(line)
    if resumed and first_at is not None and not options.skip_gap:
        from flashblocks.cli.status.lag import describe_resumed_chain

        can_skip = not any(getattr(options, component.replace("-", "_")) for component in EXTERNAL_BINARY_HELP)
        for line in await describe_resumed_chain(endpoints, can_skip=can_skip):
            print_notice(line)
            remarks.append(line)
    if options.detach:
        cluster.detach()
        show(f"detached; stop the cluster with: flashblocks down --name {options.name}")
        return 0
    following = asyncio.create_task(_feed_stream_view(follow_stream(endpoints.stream), stream))
    try:
        above = None if options.json else "\n".join([*summary, "", *remarks]).split("\n")
        return await _show_until_exit(cluster, stream, command_at, above)
    finally:
        following.cancel()


async def wait_for_rpc_node(name: str, url: str, log_dir: str, wait_s_max: float = RPC_NODE_READY_S_MAX) -> None:
    """Wait up to *wait_s_max* until an rpc-node follows the stream. On a long chain it may still be catching up.

    Raises:
        CommandError: If it is not ready by then, and imported no block in the second half of that time.
    """
    from flashblocks.actors.links.jsonrpc.client import RpcClient, RpcNoResponse, RpcRejected

    client = RpcClient(url)
    deadline = time.monotonic() + wait_s_max
    heights: list[int] = []
    reason = "no response"
    try:
        while time.monotonic() < deadline:
            with suppress(RpcNoResponse, RpcRejected):
                code, body = await client.get("/readyz")
                if code == HTTPStatus.OK:
                    return
                reason = body.decode(errors="replace").strip()
                heights.append(int(await client.call("eth_blockNumber"), 16))
            await asyncio.sleep(RPC_NODE_POLL_S)
    finally:
        await client.close()
    if not heights or heights[-1] <= heights[len(heights) // 2]:
        text = f"the chain is running, but {name} does not follow it ({reason}); logs: {log_dir}"
        raise CommandError(with_host_problems(text, log_dir))
    print_notice(f"{name} is still catching up, at block {heights[-1]}")


def format_hosts(endpoints: Endpoints) -> list[str]:
    """Return one line per host of a multi-host cluster, listing its instances and exposed ports."""
    lines = []
    for host in endpoints.hosts:
        reached = sorted({str(each.port) for each in endpoints.listens if each.address == host.address})
        instances = ", ".join(host.instances) or "controller"
        lines.append(f"{host.address:<16} {instances}; exposed ports: {' '.join(reached)}")
    collectors = (each for each in endpoints.listens if each.component == JAEGER)
    lines += (f"{each.address:<16} Jaeger; exposed ports: {each.port}" for each in collectors)
    return lines


def format_exposed_ports(host: str, endpoints: Endpoints, has_open_page: bool = False) -> list[str]:
    """Return a warning that lists the exposed ports of a single-machine cluster with a non-loopback ``--host``."""
    if is_loopback(host) or endpoints.hosts:
        return []
    services = {"RPC": endpoints.rpc_nodes, "stream": endpoints.proxies, "ingress": endpoints.ingress}
    if endpoints.page and has_open_page:
        services["live page"] = [Process(http=endpoints.page)]
    opened = (
        f"{what} {' '.join(each.http.rpartition(':')[2] for each in found)}"
        for what, found in services.items()
        if found
    )
    return [
        f"ports open to anyone who can reach {host}: {', '.join(opened)}; all other components are on loopback",
        *([PUBLIC_KEYS_NOTICE] if endpoints.has_public_keys else []),
    ]


async def _feed_stream_view(events: AsyncIterator[Any], stream: Any) -> None:
    async for event in events:
        stream.add(event)


async def _show_until_exit(
    cluster: LocalClusterHandle | MultiHostClusterHandle, stream: Any, command_at: float, above: list[str] | None
) -> int:
    """Show the live view, or periodic status lines without a terminal, until the cluster exits.

    Args:
        above: The last lines printed, which the live view leaves on the screen; None if stdout is reserved for JSON.
    """
    from flashblocks.actors.cluster.client import ClusterClient
    from flashblocks.cli.status.snapshot import Snapshot, take_snapshot
    from flashblocks.cli.status.view import live_view, status_line

    target = ClusterClient(cluster.directory.endpoints)
    latest: Snapshot | None = None

    async def poll_snapshots() -> None:
        nonlocal latest
        while True:
            endpoints = read_endpoints(cluster.directory.endpoints)
            if endpoints is not None:
                latest = await take_snapshot(target, endpoints)
            await asyncio.sleep(SNAPSHOT_INTERVAL_S)

    async def read_failures() -> None:
        async for event in progress_events(cluster):
            if event["event"] == "failed":
                failures.append(event["error"])
            elif event["event"] == WARNING_EVENT:
                print_notice(f"WARNING: {event['text']}")

    failures: list[str] = []
    polling = asyncio.create_task(poll_snapshots())
    reading = asyncio.create_task(read_failures())
    try:
        if above is None or not sys.stdout.isatty():
            next_line_at = time.monotonic() + STATUS_LINE_INTERVAL_S
            while not cluster.has_exited():
                if is_output_lost():
                    raise BrokenPipeError
                await asyncio.sleep(DRAW_INTERVAL_S)
                if time.monotonic() >= next_line_at:
                    next_line_at += STATUS_LINE_INTERVAL_S
                    (print_notice if above is None else print_line)(status_line(latest, stream, time.time()))
        else:
            from rich.live import Live

            with Live(auto_refresh=False, screen=False) as screen:
                while not cluster.has_exited():
                    width, height = screen.console.size
                    rows = max(LIVE_ROWS_MIN, height - 1 - sum(max(0, len(line) - 1) // width + 1 for line in above))
                    view = live_view(latest, stream, command_at, time.time(), rows)
                    screen.update(view, refresh=True)
                    await asyncio.sleep(DRAW_INTERVAL_S)
    finally:
        for task in (polling, reading):
            task.cancel()
        await asyncio.gather(polling, reading, return_exceptions=True)
        await target.close()
    if failures:
        raise CommandError(f"the cluster failed: {failures[0]}")
    if isinstance(cluster, LocalClusterHandle) and (status := cluster.wait(0)):
        raise CommandError(with_host_problems(f"the cluster failed: its supervisor ended with status {status}"))
    print_notice("the cluster was stopped by another process")
    return 0
