"""Sends signals to processes on other hosts, for drills on a multi-host cluster.

A helper process calls the hosts' agents through Ray, and the agents send the signals. Each remote process gets a number
above the local pid range (`remote_pid`). These numbers appear in a mirror of the controller's ``endpoints.json``.
While no controller responds, the agents keep the mirror's pids and hosts current.

    python -P -m flashblocks.actors.hosts.remote_signals NAME RAY SOCKET

It reads lines of "ADDRESS PID SIGNAL [GROUP]" and prints "1" or "0" for each. Every host records a fault in GROUP.
With the ADDRESS "-", that is all. It also runs a `FaultForwarder` at SOCKET.
"""

import asyncio
import signal
import subprocess
import sys
import threading
import uuid
from collections.abc import Callable, Iterable
from pathlib import Path
from types import TracebackType
from typing import Any

from msgspec.structs import replace

from flashblocks.actors.cluster.endpoints import Endpoints, Group, Process, decode_endpoints, read_endpoints
from flashblocks.actors.cluster.fault_holder import listen_at
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.cluster.undo import Undo, remove_paths
from flashblocks.actors.component import real_time
from flashblocks.actors.component.start_directory import ROOT, own_python
from flashblocks.actors.hosts.controller_client import fetch_first
from flashblocks.actors.hosts.fault_requests import FaultForwarder, forwarder_socket, read_pids
from flashblocks.actors.hosts.start import checked_driver_environment
from flashblocks.wire.durable import write_file

REMOTE_PIDS_PER_HOST = 10_000_000  # above Linux's pid limit of 4,194,304
MIRROR_PERIOD_S = 0.1
FETCH_S_MAX = 2.0
SILENT_S_MAX = 5.0  # as for the controller
SIGNAL_S_MAX = 10.0
CONNECT_S_MAX = 1.0
READY = "ready"


class RemoteHosts:
    """Signals processes of a multi-host cluster. As a context manager, it keeps the file `endpoints` current."""

    def __init__(self, directory: RunDirectory) -> None:
        state = directory.read_state()
        if state is None or not state.ray_address:
            raise ValueError(f"{directory.name} is not a multi-host cluster")
        self.name = directory.name
        self.endpoints = directory.path / f"far-endpoints-{uuid.uuid4().hex}.json"  # commands may run side by side
        self._urls = [f"{url}/endpoints.json" for url in state.keeper_urls]
        self._stored = read_endpoints(directory.endpoints)
        self._latest = self._stored  # with the hosts' own pids
        self._hosts: list[str] = []
        self._groups: dict[int, str] = {}  # by `remote_pid`
        self._last_pids: dict[str, int] = {}  # by component; a host that is out of reach has no pids
        self.ended_pids: set[int] = set()
        """The processes that `signal` has killed, which the mirror shows later, and those that have been replaced."""
        self._command = [
            own_python(),
            "-P",
            "-m",
            "flashblocks.actors.hosts.remote_signals",
            directory.name,
            state.ray_address,
            str(forwarder_socket(self.endpoints.absolute())),
        ]
        self._stopped = threading.Event()
        self._lock = threading.Lock()
        self._removal = Undo()
        self._helper: subprocess.Popen[str]
        self._mirror = threading.Thread(target=self._mirror_endpoints, name="far-endpoints", daemon=True)

    def __enter__(self) -> RemoteHosts:
        self._helper = subprocess.Popen(
            self._command,
            cwd=ROOT,
            env=checked_driver_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,  # after Ctrl-C, it must still resume the stopped processes
        )
        assert self._helper.stdout is not None
        while (line := self._helper.stdout.readline()).strip() not in (READY, ""):
            pass
        if line.strip() != READY:
            raise ConnectionError("cannot connect to Ray, so processes on other hosts cannot be signalled")
        self._removal.arm(remove_paths, [str(self.endpoints), str(forwarder_socket(self.endpoints))])
        self._fetch_once()
        self._mirror.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stopped.set()
        self._mirror.join()
        self._helper.communicate()  # it still writes Ray's messages, such as that of a lost host
        self._removal.run()

    def signal(self, encoded_pid: int, number: signal.Signals) -> bool:
        """Signal the process with the `remote_pid` *encoded_pid*. Return False if its host has no such component."""
        index, pid = divmod(encoded_pid, REMOTE_PIDS_PER_HOST)
        group = "" if number == signal.SIGCONT else self._groups.get(encoded_pid, "")
        assert self._helper.stdin is not None and self._helper.stdout is not None
        with self._lock:
            self._helper.stdin.write(f"{self._hosts[index - 1]} {pid} {int(number)} {group}\n")
            self._helper.stdin.flush()
            while (response := self._helper.stdout.readline().strip()) not in ("0", "1", ""):
                pass  # skip Ray's own log lines
        is_sent = response == "1"
        if is_sent and number == signal.SIGKILL:
            self.ended_pids.add(encoded_pid)
        return is_sent

    def record_fault(self, group: str) -> None:
        """Have every host record that a fault is being injected into *group*."""
        with self._lock:
            print(f"- 0 0 {group}", file=self._helper.stdin, flush=True)

    def _mirror_endpoints(self) -> None:
        while not self._stopped.wait(MIRROR_PERIOD_S):
            self._fetch_once()

    def _fetch_once(self) -> None:
        content = real_time.run(fetch_first(self._urls, FETCH_S_MAX))
        if content is not None:
            self._latest = decode_endpoints(content).with_keys_from(self._stored)
        elif self._latest is not None:
            self._latest = real_time.run(update_from_agents(self._latest, self.endpoints))
        if (found := self._latest) is not None:
            self._hosts = [host.address for host in found.hosts]
            mirror = with_remote_pids(found)
            self._groups = {each.pid: group.name for group in mirror.groups for each in group.actors.values()}
            started = {name: pid for name, pid in mirror.pids().items() if pid != self._last_pids.get(name)}
            self.ended_pids.update(self._last_pids[name] for name in started if name in self._last_pids)
            self.ended_pids.difference_update(started.values())  # pids repeat after a reboot
            self._last_pids |= started
            write_file(self.endpoints, mirror.encode(), private=True, durable=False)


async def update_from_agents(endpoints: Endpoints, mirror: Path) -> Endpoints:
    """Return *endpoints* with the pids that the agents report now. A host without a report does not count as alive."""
    results = await read_pids(mirror, [host.address for host in endpoints.hosts], SILENT_S_MAX)
    reports = {host: result for host, result in results.items() if isinstance(result, dict)}
    pids = {
        process: reports[process.host].get(f"{instance}.{component}", 0)
        for instance, component, process in endpoints.components()
        if process.host in reports
    }
    hosts = [replace(host, alive=host.address in reports) for host in endpoints.hosts]
    return _with_pids(replace(endpoints, hosts=hosts), lambda process: pids.get(process, process.pid))


def with_remote_pids(endpoints: Endpoints, local_hosts: Iterable[str] = ()) -> Endpoints:
    """Return ``endpoints.json`` with each pid replaced by its `remote_pid`, except on `local_hosts`."""
    host_numbers = {host.address: index for index, host in enumerate(endpoints.hosts, start=1)}
    host_numbers |= dict.fromkeys(local_hosts, 0)
    return _with_pids(endpoints, lambda process: remote_pid(host_numbers[process.host], process.pid))


def _with_pids(endpoints: Endpoints, pid_of: Callable[[Process], int]) -> Endpoints:
    def convert(process: Process) -> Process:
        return replace(process, pid=pid_of(process))

    return replace(
        endpoints,
        groups=[
            Group(group.name, {component: convert(each) for component, each in group.actors.items()})
            for group in endpoints.groups
        ],
        proxies=list(map(convert, endpoints.proxies)),
        rpc_nodes=list(map(convert, endpoints.rpc_nodes)),
        ingress=list(map(convert, endpoints.ingress)),
    )


def remote_pid(host: int, pid: int) -> int:
    """Encode *pid* on host number *host* (counted from 1) as a cluster-wide number. A pid of 0 stays 0."""
    return host * REMOTE_PIDS_PER_HOST + pid if pid else 0


def is_remote_pid(pid: int) -> bool:
    """Return whether *pid* is a `remote_pid`, which refers to a process on another host."""
    return pid >= REMOTE_PIDS_PER_HOST


def main(arguments: list[str]) -> int:
    """Read signal requests from stdin and send them through the hosts' agents until end of file."""
    from flashblocks.actors.hosts import ray_cluster

    name, address, path = arguments

    async def ask_host(host: str, request: dict[str, Any]) -> Any:
        return await ray_cluster.send_request(name, ray_cluster.AGENT_PREFIX + host, "fault", request)

    def send_signals(agents: dict[str, Any]) -> None:
        for line in sys.stdin:
            host, pid, number, *groups = line.split()
            for group in groups:  # without waiting, because a host may be down
                ray_cluster.call_all(agents, "request", "record-fault", {"group": group}, timeout_s=0)
            if host == "-":
                continue
            sent = ray_cluster.call_all(
                {host: agents[host]}, "send_signal", int(pid), int(number), timeout_s=SIGNAL_S_MAX
            )
            print(int(bool(sent.get(host))), flush=True)

    with ray_cluster.connect(address, name), listen_at(Path(path)) as listener:
        _, agents, _ = ray_cluster.actors_by_role(name)
        # The first call to an agent opens a connection, and would record a fault too late.
        ray_cluster.call_all(agents, "busy_addresses", [], timeout_s=CONNECT_S_MAX)
        print(READY, flush=True)
        asyncio.run(FaultForwarder(ask_host).run(listener, asyncio.to_thread(send_signals, agents)))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
