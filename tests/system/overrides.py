"""Override the leader of a real cluster."""

import os
import signal
from contextlib import contextmanager, suppress

from tests.support.waiting import wait_until
from tests.system.private_cluster import WAIT_S_MAX, call
from tests.system.sealed_blocks import (
    seal_transfer,
)


@contextmanager
def hung_conductors(groups):
    pids = [each["actors"]["conductor"]["pid"] for each in groups]
    try:
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        yield
    finally:
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGCONT)


def override(group):
    url = group["actors"]["conductor"]["rpc"]

    def leads_alone():
        call(url, "conductor_overrideLeader", True)
        return call(url, "flashblocks_status")["role"] == "overridden"

    wait_until(leads_alone, "the override is active", wait_s_max=WAIT_S_MAX)


@contextmanager
def leading_alone(endpoints):
    """Override the leader while the other conductors hang, and yield a transfer that it has sealed."""
    groups = endpoints["groups"]

    def find_leader():
        return next((each for each in groups if call(each["actors"]["conductor"]["rpc"], "conductor_leader")), None)

    leader = wait_until(find_leader, "a group leads", wait_s_max=WAIT_S_MAX)
    with hung_conductors([each for each in groups if each is not leader]):
        override(leader)
        yield seal_transfer(endpoints)
