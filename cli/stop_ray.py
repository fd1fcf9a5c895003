"""``flashblocks down --stop-ray``: stop Ray on the workers, and then on the head, which would restart them."""

import json
import subprocess
from collections.abc import Collection
from pathlib import Path

from flashblocks.actors.cluster.ray_nodes import watched_addresses
from flashblocks.actors.cluster.run_directory import running_clusters
from flashblocks.actors.component.start_directory import ROOT, own_python
from flashblocks.actors.hosts.ray_probe import Mode
from flashblocks.actors.hosts.ray_tls import NodeTls
from flashblocks.actors.hosts.ray_watchdog import WatchdogConfig, WatchdogFiles, stopped_addresses
from flashblocks.actors.hosts.start import MissingRayToken, checked_driver_environment
from flashblocks.cli.host_ray import stop_watchdog
from flashblocks.cli.output import CommandError, print_line, print_notice
from flashblocks.cli.status.cluster_warnings import REPLACE_SECRETS

WORKERS_S_MAX = 180.0
STOP_BY_HAND = "run on each: flashblocks ray stop"


def find_head() -> WatchdogConfig | None:
    """Return this head's Ray command, or None if its Ray has stopped. Raise `CommandError` on any other machine."""
    configs = [WatchdogFiles(address).read_config() for address in watched_addresses()]
    heads = [each for each in configs if each is not None and "--head" in each.command]
    if len(heads) > 1:
        raise CommandError(
            "--stop-ray: this machine runs several Ray heads; use: flashblocks ray stop --node-address IP"
        )
    if not heads and (configs or not stopped_addresses()):
        raise CommandError(
            "--stop-ray works only on a head that `ray up` or `flashblocks ray start` has started; "
            "run: ray exec cluster.yaml 'flashblocks down --stop-ray'"
        )
    return heads[0] if heads else None


def check_no_other_cluster(stopping: Collection[str]) -> None:
    """Raise `CommandError` if this Ray runs a cluster whose name is not in *stopping*."""
    if others := [name for name, run in running_clusters().items() if run.is_multi_host() and name not in stopping]:
        raise CommandError(
            f"--stop-ray would also end {', '.join(others)}; to stop every cluster: flashblocks down --all --stop-ray"
        )


def stop_ray(head: WatchdogConfig | None) -> int:
    """Stop Ray on all hosts. Return 1 if a worker was not reached."""
    if head is None:
        print_line(f"Ray is not running on this host. If it still runs on workers, {STOP_BY_HAND}")
        return 0
    print_notice("stopping Ray on the workers …")
    address = head.option("--node-ip-address")
    workers = _stop_workers(f"{address}:{head.option('--port')}", _read_workers(head.option("--autoscaling-config")))
    print_notice("stopping Ray on the head …")
    stop_watchdog(WatchdogFiles(address))
    was_plain = NodeTls(address).read_mode() is Mode.PLAIN
    NodeTls(address).record_mode(Mode.TLS)
    count = len(workers["stopped"])
    print_line(f"Ray stopped on {count} worker{'s' * (count != 1)} and on the head; `ray up` starts it again")
    if was_plain:
        print_line(f"Ray will then use TLS. Its secrets have been exposed, so {REPLACE_SECRETS}")
    if workers["unreached"]:
        print_line(
            f"could not stop Ray on {', '.join(workers['unreached'])}; unless those hosts are off, {STOP_BY_HAND}"
        )
    return 1 if workers["unreached"] else 0


def _read_workers(launcher_config: str) -> list[str]:
    """Return the workers that the launcher file lists. On a cloud it lists none."""
    try:
        return list(json.loads(Path(launcher_config).read_bytes())["provider"]["worker_ips"])  # as `ray up` writes it
    except OSError, ValueError, KeyError:
        return []


def _stop_workers(ray_address: str, listed: Collection[str]) -> dict[str, list[str]]:
    command = [own_python(), "-P", "-m", "flashblocks.actors.hosts.stop_workers", ray_address, *listed]
    try:
        done = subprocess.run(
            command,
            cwd=ROOT,
            env=checked_driver_environment(),
            capture_output=True,
            text=True,
            timeout=WORKERS_S_MAX,
            check=False,
        )
    except MissingRayToken as error:
        raise CommandError(str(error)) from None
    except subprocess.TimeoutExpired:
        reason = f"no response within {WORKERS_S_MAX:.0f} s"
    else:
        if results := [line for line in done.stdout.splitlines() if line.startswith("{")]:  # Ray prints lines too
            return dict(json.loads(results[-1]))
        reason = done.stderr.strip().rpartition("\n")[2]
    raise CommandError(
        f"Ray could not stop its workers ({reason}); "
        "try again, or run `flashblocks ray stop` here and then on each worker"
    )
