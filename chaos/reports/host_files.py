"""Copies the logs and traces of a period from the hosts of a multi-host cluster."""

from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from flashblocks.actors.cluster.endpoints import decode_endpoints, read_endpoints
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.component import real_time as time
from flashblocks.actors.operations.period_files import PeriodFiles
from flashblocks.chaos.reports.saved_traces import save_trace_files
from flashblocks.tracing.reader import AROUND_S

GAPS_FILE = "missing.txt"


def fetch_host_files(cluster: RunDirectory, since: float) -> tuple[dict[str, PeriodFiles], list[str]]:
    """Return each host's files from the Unix time *since* on, and a sentence for each host that did not send all."""
    from flashblocks.actors.hosts.known_clusters import fetch_endpoints
    from flashblocks.actors.operations.host_traces import open_host_traces

    def fetch() -> tuple[dict[str, PeriodFiles], list[str]]:
        state = cluster.read_state()
        current = fetch_endpoints(state) if state else None  # it says which hosts are down
        endpoints = decode_endpoints(current) if current else read_endpoints(cluster.endpoints)
        if state is None or endpoints is None:
            raise ClusterError(f"cluster {cluster.name} is not running")
        with open_host_traces(cluster.name, state.ray_address, endpoints.hosts) as hosts:
            periods = hosts.read_periods(since, time.time() + AROUND_S, with_logs=True)  # a host's clock may be ahead
            return periods, hosts.describe_gaps(periods)

    try:
        with ThreadPoolExecutor(1) as thread:  # the caller may be running an event loop
            return thread.submit(fetch).result()
    except ClusterError as error:
        return {}, [f"no host sent its files: {error}"]


def save_host_files(periods: Mapping[str, PeriodFiles], gaps: Sequence[str], log_dir: Path, since: float) -> None:
    """Write the logs and *gaps* into *log_dir*, and the traces next to it. Raises OSError if it cannot."""
    log_dir.mkdir(parents=True, exist_ok=True)
    counts = Counter(name for files in periods.values() for name in files.logs)
    for host, files in periods.items():
        save_trace_files(files.traces.items(), log_dir.parent, since)
        for name, content in files.logs.items():  # the controller may have run on several hosts
            (log_dir / (name if counts[name] == 1 else f"{host}-{name}")).write_bytes(content)
    if gaps:
        (log_dir / GAPS_FILE).write_text("".join(f"{gap}\n" for gap in gaps))
