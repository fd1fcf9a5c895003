"""The public chaos API: `with connect() as chain`, or the pytest fixture `flashblocks`.

See docs/reference/python-api.md.
"""

import sys
from contextlib import AbstractContextManager

from flashblocks.actors.cluster.client import ClusterError
from flashblocks.actors.component.terminal import print_wrapped
from flashblocks.chaos.chain import Account, ActiveFault, Chain, Group
from flashblocks.chaos.custom_drills import drill
from flashblocks.chaos.drill_cluster import drill_cluster
from flashblocks.chaos.hosts import Host
from flashblocks.chaos.reports.report import Report
from flashblocks.chaos.schedules.schedule import Schedule

__all__ = ["Account", "ActiveFault", "Chain", "ClusterError", "Group", "Host", "Report", "Schedule", "connect", "drill"]


def connect(name: str | None = None) -> AbstractContextManager[Chain]:
    """Return a context manager for the named cluster, or else the only running one, or else a temporary one.

    Another job's temporary cluster is used only by name. Faults that are still in effect are undone at the end of the
    block, or when this process is killed.

    Raises:
        ClusterError: If the named cluster is not running, or several are running and none is named.
    """
    return drill_cluster(name, lambda text: print_wrapped(text, sys.stderr) if name is None else None)
