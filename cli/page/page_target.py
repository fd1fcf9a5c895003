"""The cluster as the page's own host sees it."""

from functools import cache, cached_property
from pathlib import Path

from flashblocks.actors.cluster.endpoints import Endpoints
from flashblocks.actors.cluster.run_directory import RunDirectory
from flashblocks.actors.hosts.remote_signals import with_remote_pids
from flashblocks.chaos.faults.on_hosts import own_hosts
from flashblocks.chaos.target import DrillTarget


class PageTarget(DrillTarget):
    """Gives the processes of other hosts remote pids, so that none is taken for a local process with its number."""

    @cached_property
    def pid_dir(self) -> Path:
        """The directory of the pid files. The page reads the data directory's copy of endpoints.json."""
        return RunDirectory(self.endpoints().name).pid_dir

    def endpoints(self) -> Endpoints:
        """Return the current contents of endpoints.json. Raises ClusterError if it cannot be read."""
        found = super().endpoints()
        return with_remote_pids(found, _local_hosts(*(host.address for host in found.hosts))) if found.hosts else found


@cache
def _local_hosts(*hosts: str) -> list[str]:
    return own_hosts(hosts)
