"""A multi-host cluster's way for faults without Ray: a forwarder, and the requests of its hosts' agents."""

import asyncio
import contextlib
import secrets
import threading

import msgspec
import psutil

from flashblocks.actors.cluster import fault_holder
from flashblocks.actors.cluster.errors import ClusterError
from flashblocks.actors.cluster.fault_holder import listen_at
from flashblocks.actors.cluster.host_requests import HostPaths, handle_host_request
from flashblocks.actors.cluster.plan import JWT_FILE, ClusterOptions
from flashblocks.actors.cluster.run_directory import ENDPOINTS_FILE
from flashblocks.actors.cluster.spec_file import SPEC_FILE
from flashblocks.actors.hosts.fault_requests import FaultForwarder, forwarder_socket
from flashblocks.chaos.target import DrillTarget
from tests.actors.hosts.example_spec import cluster_spec
from tests.support.endpoints import write_endpoints

HEAD = "head"


def find_holders(*endpoints_paths):
    """Return the processes that hold a fault for one of these files."""
    wanted = set(map(str, endpoints_paths))
    commands = ((process, process.info["cmdline"] or []) for process in psutil.process_iter(["cmdline"]))
    return [process for process, words in commands if fault_holder.__name__ in words and wanted & set(words)]


class Agents(contextlib.AbstractContextManager):
    """Gives the head and each of the hosts `addresses` a directory with the secret and these `endpoints`."""

    def __init__(self, directory, addresses, **endpoints):
        self.directories = {host: directory / host for host in (HEAD, *addresses)}
        self.unreachable = set()
        hosts = [{"address": host, "for": "sequencer", "alive": True, "instances": []} for host in addresses]
        secret = secrets.token_hex(32)
        for host, own in self.directories.items():
            own.mkdir()
            (own / JWT_FILE).write_text(secret)
            write_endpoints(own / ENDPOINTS_FILE, hosts=hosts, allows_faults=True, **endpoints)
            self.write_spec(host, allow_faults=True)
        self.target = DrillTarget(self.directories[HEAD] / ENDPOINTS_FILE)
        self._injector_exit = threading.Event()
        self._listener = listen_at(forwarder_socket(self.target.endpoints_path))
        self._thread = threading.Thread(target=asyncio.run, args=[self._forward()])
        self._thread.start()

    def __exit__(self, *_):
        self._injector_exit.set()
        self._thread.join()

    def lose(self, host):
        """Have a host's agent stop responding, and the controller report that."""
        self.unreachable.add(host)
        endpoints = self.target.endpoints()
        hosts = [msgspec.structs.replace(each, alive=each.address != host) for each in endpoints.hosts]
        for own in self.directories.values():
            (own / ENDPOINTS_FILE).write_bytes(msgspec.structs.replace(endpoints, hosts=hosts).encode())

    def write_spec(self, host, *, allow_faults):
        spec = cluster_spec(options=ClusterOptions(allow_faults=allow_faults))
        (self.directories[host] / SPEC_FILE).write_bytes(msgspec.json.encode(spec))

    async def run_request(self, host, request):
        return await handle_host_request(HostPaths(self.directories[host], self.directories[host]), "fault", request)

    async def _ask_host(self, host, request):
        if host in self.unreachable:
            raise ClusterError(f"{host} did not respond")
        return await self.run_request(host, request)

    async def _forward(self):
        await FaultForwarder(self._ask_host).run(self._listener, asyncio.to_thread(self._injector_exit.wait))
