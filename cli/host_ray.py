"""``flashblocks ray``: write the launcher file and the token of a multi-host cluster, and run Ray on one host.

``flashblocks ray start`` is ``ray start`` with this project's settings, and ``cluster.yaml`` runs it on every host. It
leaves a watchdog running, which restarts Ray after an unexpected exit.
"""

import argparse
import os
import shlex
import signal
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec

from flashblocks.actors.cluster.placement import EDGE, EDGE_HOSTS
from flashblocks.actors.cluster.ray_environment import (
    missing_dashboard_extra,
    read_token,
    server_environment,
    token_path,
)
from flashblocks.actors.cluster.ray_nodes import TLS_VARIABLE, watched_addresses, without_generated_tls
from flashblocks.actors.cluster.reaper import signal_found
from flashblocks.actors.component.command_line import ArgumentParser, StoreList
from flashblocks.actors.component.own_programs import find_program, own_program
from flashblocks.actors.component.start_directory import ROOT, absolute_path, detached_environment
from flashblocks.actors.component.urls import url_argument
from flashblocks.actors.hosts import ray_options, ray_watchdog
from flashblocks.actors.hosts.aws_head import protect_head
from flashblocks.actors.hosts.host_addresses import local_addresses
from flashblocks.actors.hosts.ray_probe import Mode, has_plain_clients, probe_server
from flashblocks.actors.hosts.ray_tls import NodeTls
from flashblocks.actors.hosts.start import find_clusters
from flashblocks.cli.launcher_file import TEMPLATE, TOKENS_DIRECTORY, create_token, find_token, write_launcher_file
from flashblocks.cli.libraries import check_libraries
from flashblocks.cli.output import CommandError, print_json, print_line, print_notice
from flashblocks.tracing.cluster_variables import check_variables
from flashblocks.wire.durable import write_file
from flashblocks.wire.forwarded_for import is_loopback
from flashblocks.wire.named_values import RepeatedName, unique_dict

STARTED_S_MAX = 150.0  # three attempts by the watchdog on a busy machine; Ray times out after 30 s
STOPPED_S_MAX = 30.0
POLL_S = 0.2
LOG_TAIL_BYTES = 3000
REDIS_PASSWORD_VARIABLE = "RAY_REDIS_PASSWORD"
OVERRIDE_VARIABLE = "RAY_OVERRIDE_RESOURCES"
PROBE_ADDRESS = "192.0.2.1"  # nothing is sent; the kernel only selects a source address


def app(arguments: Sequence[str]) -> int:
    """Run ``flashblocks ray …``."""
    options = build_parser().parse_args(list(arguments))
    return int(options.run(options))


def build_parser() -> argparse.ArgumentParser:
    """Build the argument parser of ``flashblocks ray``."""
    description = "write a launcher file for 'ray up', or manage Ray on one of its hosts"
    parser = ArgumentParser(prog="flashblocks ray", description=description)
    verbs = parser.add_subparsers(dest="verb", required=True, metavar="VERB", help="the operation to perform")

    def add_verb(name: str, run: Callable[[argparse.Namespace], int], text: str) -> argparse.ArgumentParser:
        verb = verbs.add_parser(name, help=text, description=text)
        verb.set_defaults(run=run)
        return verb

    config = add_verb("config", _write_config, "write a launcher file with which 'ray up' deploys this installation")
    config.add_argument(
        "file", nargs="?", type=Path, default=TEMPLATE, metavar="FILE", help=f"the file to create (default: {TEMPLATE})"
    )
    start = add_verb("start", _start, "start Ray on this host under a watchdog, unless it is already running")
    _add_start_options(start)
    stop = add_verb("stop", _stop, "stop the Ray node that 'flashblocks ray start' started on this host")
    restart = add_verb("restart", _restart, "restart Ray with its previous options and the currently installed code")
    for verb in (stop, restart):
        verb.add_argument(
            "--node-address",
            default=None,
            metavar="IP",
            help="address of the Ray node, if this machine runs several (default: this host's primary address)",
        )
    token = add_verb("token", _create_token, "create Ray's authentication token for a new cluster, unless it exists")
    token.add_argument(
        "file",
        nargs="?",
        type=Path,
        metavar="FILE",
        help="the launcher file whose token to create (default: Ray's own, ~/.ray/auth_token)",
    )
    token.add_argument("--replace", action="store_true", help="replace an existing token, because it has leaked")
    credentials = add_verb(
        "credentials",
        _write_credentials,
        "write TLS credentials for a Ray node that another tool starts, such as KubeRay",
    )
    credentials.add_argument("file", type=Path, metavar="FILE", help="the file for all three RAY_TLS_* variables")
    credentials.add_argument(
        "names", nargs="*", metavar="NAME", help="a name or address of this node that is not one of the host's own"
    )
    ports = add_verb("ports", _print_ports, "list the ports on which Ray listens, for configuring a firewall")
    ports.add_argument("--json", action="store_true", help="print the list of ports as JSON")
    return parser


def _add_start_options(start: argparse.ArgumentParser) -> None:
    start.add_argument("--head", action="store_true", help="start the Ray head, which by default runs no components")
    start.add_argument(
        "--head-address",
        default="",
        metavar="HOST[:PORT]",
        help="address of the Ray head to join; required without --head",
    )
    start.add_argument(
        "--node-address",
        default=None,
        metavar="IP",
        help="this host's IP address (default: its address on the route to the head)",
    )
    start.add_argument(
        "--edge",
        action=StoreList,
        default="",
        metavar="A,B",
        help="addresses or names of the edge hosts; a worker that is not listed is a sequencer host (default: none)",
    )
    start.add_argument(
        "--resources",
        action=StoreList,
        default=None,
        metavar="JSON",
        help='role of this host as Ray resources: {"sequencer": 1} or {"edge": 1} (default: derived from --edge)',
    )
    start.add_argument(
        "--gcs-storage",
        type=lambda text: text if text.startswith("rocksdb:") else url_argument(text),  # a path may have spaces
        default="",
        metavar="URL",
        help="where the head persists its state: rocksdb:/PATH, or redis://HOST:PORT with the password in "
        "$RAY_REDIS_PASSWORD (default: in memory, so a failed head is not restarted)",
    )
    start.add_argument(
        "--autoscaling-config",
        default="",
        metavar="FILE",
        help="cluster config for the head's autoscaler, as supplied by 'ray up' (default: none)",
    )
    start.add_argument(
        "--dashboard",
        action="store_true",
        help="serve Ray's dashboard on the head's loopback interface, for 'ray dashboard'; needs ray[default]",
    )
    start.add_argument(
        "--temp-dir", default="", metavar="DIR", help="Ray's temporary directory; head only (default: Ray's default)"
    )
    start.add_argument(
        "--port-offset", type=int, default=0, metavar="N", help="number added to each of Ray's ports (default: 0)"
    )
    start.add_argument(
        "--foreground", action="store_true", help="run the watchdog in the foreground, for systemd or a container"
    )
    start.add_argument("--restart", action="store_true", help="stop Ray on this host first if it is running")
    start.add_argument(
        "--dry-run", action="store_true", help="print the environment and 'ray start' command without running it"
    )


def _write_config(options: argparse.Namespace) -> int:
    write_launcher_file(options.file)
    file = shlex.quote(str(options.file))
    ray = own_program("ray")
    print_line(
        f"wrote {options.file}, and its Ray token {find_token(options.file)}\n"
        "Enter your hosts where it says ADDRESS, and your SSH user and key. Then run:\n"
        f"  {ray} up -y {file}\n"
        f"  {ray} exec {file} 'flashblocks up --address auto --wait 300 --detach --data-dir /var/lib/flashblocks'"
    )
    return 0


def _start(options: argparse.Namespace) -> int:
    wanted = _ray_options(options)
    try:
        config = ray_watchdog.WatchdogConfig(
            command=ray_options.ray_start_command(wanted, str(find_program("ray"))),
            # Stored in the config, so that a restart has it too.
            environment=ray_options.ray_start_environment(wanted) | _launcher_environment(),
            again=not wanted.head or bool(wanted.gcs_storage),
        )
    except ray_options.RayOptionsError as error:
        raise CommandError(str(error), status=2) from None
    if options.dry_run:
        for name, value in config.environment.items():
            print_line(f"{name}={shlex.quote(value)}")
        print_line(ray_options.redact_command(config.command))
        return 0
    check_libraries()
    if wanted.dashboard and (remedy := missing_dashboard_extra()):
        raise CommandError(remedy)
    if not token_path().is_file():
        raise CommandError(f"no Ray token at {token_path()}; create it on one host with: flashblocks ray token")
    check_variables()
    files = ray_watchdog.WatchdogFiles(wanted.address)
    if wanted.head and wanted.autoscaling_config:
        _keep_cluster_token(files)
        if warning := protect_head(Path(wanted.autoscaling_config)):
            print_notice(warning)
    _record_mode_of_head(files, config)
    restarts = options.restart or _has_head_begun_tls(files, config)
    if restarts and not options.foreground:
        return _restart_watchdog(files, config, wanted.address)
    if restarts:
        _check_head_keeps_actors(files, config)
        stop_watchdog(files)
    if options.foreground:
        os.environ.update(detached_environment(os.environ))
        os.chdir(ROOT)
        return ray_watchdog.run_in_foreground(files, config)
    if files.read_status() is not None:
        if (running := files.read_config()) is not None and running.command[1:] != config.command[1:]:
            print_notice("Ray is already running with other options; add --restart to apply these")
        return _wait_until_running(files, wanted.address)
    return _start_watchdog(files, config, wanted.address)


def _keep_cluster_token(files: ray_watchdog.WatchdogFiles) -> None:
    """Undo what ``ray up`` from another machine does to the head's token, which would lock out every worker."""
    token = token_path().read_bytes()
    if not files.token.exists():
        files.create_root()
        write_file(files.token, token, private=True)
    elif (kept := files.token.read_bytes()) != token:
        write_file(token_path(), kept, private=True)
        print_notice(f"the cluster keeps its Ray token; to replace it, stop all hosts and delete {files.token}")


def _record_mode_of_head(files: ray_watchdog.WatchdogFiles, config: ray_watchdog.WatchdogConfig) -> None:
    """On a head, record TLS as the cluster's mode, unless the cluster is running without it."""
    if "--head" not in config.command:
        return
    address = config.option("--node-ip-address")
    tls = NodeTls(address)
    running = files.read_config() if files.read_status() is not None else None
    mode = (running and probe_server(f"{address}:{running.option('--port')}")) or tls.read_mode()
    if mode is None:  # a new head, or one of 0.7.0 whose workers may be waiting for it
        storage = ray_options.gcs_storage_of(config.environment)
        may_have_run = files.log.exists() or (os.path.exists(storage) if storage.startswith("/") else bool(storage))
        is_plain = files.config.exists() or (may_have_run and has_plain_clients(int(config.option("--port"))))
        mode = Mode.PLAIN if is_plain else Mode.TLS
    files.create_root()
    tls.record_mode(mode)


def _has_head_begun_tls(files: ray_watchdog.WatchdogFiles, config: ray_watchdog.WatchdogConfig) -> bool:
    """Return whether this worker still runs without TLS, because it missed the stop after which the head began it."""
    head = config.option("--address")
    if not head or files.read_status() is None or TLS_VARIABLE in without_generated_tls(os.environ):
        return False
    return NodeTls(config.option("--node-ip-address")).read_mode() is not Mode.TLS and probe_server(head) is Mode.TLS


def _restart_watchdog(files: ray_watchdog.WatchdogFiles, config: ray_watchdog.WatchdogConfig, address: str) -> int:
    _check_head_keeps_actors(files, config)
    with files.restarting():
        stop_watchdog(files)
        return _start_watchdog(files, config, address)


def _check_head_keeps_actors(files: ray_watchdog.WatchdogFiles, config: ray_watchdog.WatchdogConfig) -> None:
    """Refuse to restart a head that would forget a running cluster, and so make its hosts kill their actors."""
    running = files.read_config() if files.read_status() is not None else None
    if running is None or "--head" not in running.command:
        return
    storage, new_storage = (ray_options.gcs_storage_of(each.environment) for each in (running, config))
    if storage and storage == new_storage:
        return
    if names := [name for name, run in find_clusters().items() if run.is_multi_host()]:
        raise CommandError(
            "a head keeps its actors only if it restarts with the --gcs-storage that it had, so this restart would end "
            f"the cluster {names[0]!r}; stop it first with: flashblocks down --name {names[0]}"
        )


def _launcher_environment() -> dict[str, str]:
    """Return the variable with which Ray's cluster launcher assigns a cloud worker its resources, if set."""
    return {OVERRIDE_VARIABLE: os.environ[OVERRIDE_VARIABLE]} if os.environ.get(OVERRIDE_VARIABLE) else {}


def _start_watchdog(files: ray_watchdog.WatchdogFiles, config: ray_watchdog.WatchdogConfig, address: str) -> int:
    files.create_root()
    watchdog = ray_watchdog.launch(files, config)
    while files.read_status() is None and watchdog.poll() is None:
        time.sleep(POLL_S)
    return _wait_until_running(files, address)


def _wait_until_running(files: ray_watchdog.WatchdogFiles, address: str) -> int:
    deadline = time.monotonic() + STARTED_S_MAX
    while time.monotonic() < deadline and (found := files.read_status()) is not None:
        pid, is_running = found
        if is_running:
            print_line(f"Ray is running on {address} (watchdog pid {pid}, log: {files.log})")
            return 0
        time.sleep(POLL_S)
    tail = files.log.read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace") if files.log.exists() else ""
    outlook = "its watchdog keeps trying" if files.read_status() is not None else "its watchdog has exited"
    raise CommandError(f"Ray is not running on {address} yet; {outlook}\n{tail}")


def _ray_options(options: argparse.Namespace) -> ray_options.RayOptions:
    import json

    destination = ray_options.gcs_address(options.head_address).rpartition(":")[0] if options.head_address else ""
    address = options.node_address or own_address(destination)
    if options.resources is not None:
        try:
            given = json.loads(options.resources, object_pairs_hook=unique_dict)
            resources = {str(name): float(value) for name, value in given.items()}
        except RepeatedName as error:
            raise CommandError(f"--resources: {error}", 2) from None
        except ValueError, AttributeError, TypeError:
            raise CommandError(f'--resources {options.resources}: expected JSON like {{"edge": 1}}', 2) from None
    elif options.head or os.environ.get(OVERRIDE_VARIABLE):
        resources = {}  # for cloud workers, the launcher sets the resources
    else:
        edges = {each.strip() for each in options.edge.split(",")} - {""}
        resources = dict(ray_options.host_resources([each for each in edges if _is_this_host(each, address)], edges))
        if EDGE in resources and len(edges) > 1:
            resources[EDGE_HOSTS] = float(len(edges))
    return ray_options.RayOptions(
        address=address,
        head=options.head,
        head_address=options.head_address,
        resources=resources,
        autoscaling_config=_path_option(options.autoscaling_config),
        gcs_storage=options.gcs_storage.replace(":~/", f":{Path.home()}/"),
        redis_password=os.environ.get(REDIS_PASSWORD_VARIABLE, "") if options.head else "",
        temporary=_path_option(options.temp_dir),
        port_offset=options.port_offset,
        dashboard=options.dashboard,
    )


def _path_option(text: str) -> str:
    return text and str(absolute_path(os.path.expanduser(text)))


def _is_this_host(name: str, node_address: str) -> bool:
    """Return whether an entry of ``--edge`` is any name or address of this host. Raise `CommandError` if unknown."""
    if name in (node_address, socket.gethostname()):
        return True
    try:
        found = {str(each[4][0]) for each in socket.getaddrinfo(name, None)}
    except (OSError, UnicodeError) as error:
        raise CommandError(f"--edge {name}: cannot resolve this name ({error}); use the host's address", 2) from None
    if name not in found and any(map(is_loopback, found)):  # Debian maps a host's own names to 127.0.1.1
        return True
    return bool(found & {node_address, *local_addresses()})


def own_address(destination: str = "") -> str:
    """Return this host's source address for the route to *destination*, or for the default route.

    Raises:
        CommandError: If the address cannot be determined.
    """
    from flashblocks.http_proxy import source_address

    address = source_address(destination or PROBE_ADDRESS)
    if destination and not address:
        raise CommandError(f"{destination} is unknown, or there is no route to it; specify --node-address")
    return address or _only_address()


def _only_address() -> str:
    """Return the single address of a host that has no default route."""
    found = local_addresses()
    if len(found) != 1:
        raise CommandError(f"this host has {len(found)} addresses ({', '.join(found)}); specify --node-address")
    return found[0]


def _stop(options: argparse.Namespace) -> int:
    address = options.node_address or own_address()
    files = ray_watchdog.WatchdogFiles(address)
    if files.read_status() is None:
        print_line(f"no Ray watchdog is running on {address}")
        if (others := watched_addresses()) and options.node_address is None:
            raise CommandError(f"Ray is still running on {', '.join(others)}; specify --node-address")
        return 0
    stop_watchdog(files)
    print_line(f"stopped Ray on {address}")
    return 0


def _restart(options: argparse.Namespace) -> int:
    check_libraries()
    address = options.node_address or own_address()
    files = ray_watchdog.WatchdogFiles(address)
    config = files.read_config() if files.read_status() is not None else None
    if config is None:
        raise CommandError(f"no Ray watchdog is running on {address}; start one with: flashblocks ray start")
    config = msgspec.structs.replace(config, environment=config.environment | server_environment())
    _record_mode_of_head(files, config)
    return _restart_watchdog(files, config, address)


def stop_watchdog(files: ray_watchdog.WatchdogFiles) -> None:
    """Stop a watchdog of this host, and wait until it has stopped Ray."""
    deadline = time.monotonic() + STOPPED_S_MAX
    while (found := files.read_status()) is not None:
        if time.monotonic() > deadline:
            raise CommandError(
                f"Ray's watchdog (pid {found[0]}) is still running after {STOPPED_S_MAX:.0f} s; see {files.log}"
            )
        signal_found(files.find_watchdog, signal.SIGTERM)
        time.sleep(POLL_S)


def _create_token(options: argparse.Namespace) -> int:
    path = token_path() if options.file is None else find_token(options.file)
    if options.replace:
        path.unlink(missing_ok=True)
    existed = path.exists()
    create_token(path)
    print_line(f"{path}: {'exists' if existed else 'created'}; ray up copies it to every host (file_mounts)")
    if options.file is None and Path(TOKENS_DIRECTORY).expanduser().exists():
        print_notice("a file of 'flashblocks ray config' has its own token; for that: flashblocks ray token FILE")
    return 0


def _write_credentials(options: argparse.Namespace) -> int:
    from flashblocks.actors.hosts.ray_certificates import issue_credentials

    write_file(options.file, issue_credentials(read_token(), options.names), private=True)
    print_line(f"wrote {options.file}")
    return 0


def _print_ports(options: argparse.Namespace) -> int:
    found = ray_options.ray_ports()
    if options.json:
        print_json([each._asdict() for each in found])
    else:
        for each in found:
            print_line(f"{each.port:<12} {each.where:<11} {each.what}")
    return 0
