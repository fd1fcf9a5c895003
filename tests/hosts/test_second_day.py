"""An operator's second day: an update, reboots and rollouts in a seeded order, under load, lose no preconfirmation."""

import random
import shutil
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path

import pytest

from flashblocks.chaos.chain import Chain
from flashblocks.chaos.checking.evaluation import UNAFFECTED_SILENCE_S_MAX, window_silence
from flashblocks.chaos.history import WindowClosed, WindowOpened
from flashblocks.chaos.target import DrillTarget
from flashblocks.wire.durable import write_file
from tests.clients.first_transaction import first_transactions
from tests.hosts import operator_steps as steps
from tests.hosts.deployment import (
    DATA_DIRECTORY,
    EDGE,
    HEAD,
    MEASUREMENTS,
    NAME,
    RUN_DIRECTORY,
    SEQUENCERS,
    Deployment,
    deployed,
)
from tests.support.seeds import SEED

pytestmark = [pytest.mark.hosts, pytest.mark.release, pytest.mark.timeout(3600)]

EDGES = (EDGE, "edge-2")
TPS = 3.0
COPY_PERIOD_S = 0.2


@pytest.fixture(scope="module")
def site() -> Iterator[Deployment]:
    """Three groups and two edge hosts, installed by cluster.yaml."""
    options = ("--groups", "3")
    with deployed(*options, sequencers=SEQUENCERS[:3], edges=EDGES, others=[], installs=True) as found:
        yield found


@contextmanager
def followed_endpoints(site: Deployment, path: Path) -> Iterator[None]:
    """Keep the newest endpoints.json of any host at *path*, because each host loses its own in a reboot."""
    copies = [site.machines[name].file(f"{RUN_DIRECTORY}/endpoints.json") for name in site.workers]
    stopping = threading.Event()

    def follow() -> None:
        while not stopping.wait(COPY_PERIOD_S):
            with suppress(FileNotFoundError):
                newest = max(filter(Path.exists, copies), key=lambda each: each.stat().st_mtime)
                write_file(path, newest.read_bytes(), durable=False)

    shutil.copy(copies[0], path)
    thread = threading.Thread(target=follow)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()


def reboot_edge_host(site: Deployment, name: str) -> None:
    (other,) = set(EDGES) - {name}
    key = site.keys[0]
    site.machines[name].kill()
    assert first_transactions(f"http://{site.machines.address(other)}:8545", count=3, key=key)["transfers"] == 3
    steps.boot(site, site.machines[name])


def reboot_leaders_host(site: Deployment, chain: Chain) -> None:
    machine = site.host_of(chain.leader().name)
    machine.kill()
    chain.wait_until_steady()
    steps.boot(site, machine)


def test_second_day_loses_no_preconfirmation(site: Deployment, tmp_path: Path) -> None:
    endpoints = tmp_path / "endpoints.json"
    target = DrillTarget(endpoints, site.machines[EDGE].file(f"{DATA_DIRECTORY}/jwt.hex"))
    assert steps.wait_until_whole(site)["warnings"] == []
    with followed_endpoints(site, endpoints), closing(Chain(NAME, site.endpoints, target)) as chain:
        day = [
            ("ray up from a newer tree", partial(steps.install_tree, site, "newer", 0)),
            ("reboot of the head", partial(steps.reboot_head, site)),
            *((f"reboot of {name}", partial(reboot_edge_host, site, name)) for name in EDGES),
            ("reboot of the leader's host", partial(reboot_leaders_host, site, chain)),
            ("rollout and back", partial(steps.roll_out_and_back, site)),
        ]
        windows = {}
        random.Random(SEED).shuffle(day)
        with chain.checked(TPS) as report:
            for title, step in day:
                started_at = time.time()
                step()
                windows[title] = WindowOpened(started_at), WindowClosed(time.time())
                steps.wait_until_whole(site)
                chain.wait_until_healthy(steps.RECOVERY_S_MAX)
                print(f"{title}, {time.time() - started_at:.0f} s", flush=True)
    MEASUREMENTS.append(f"second day: {report}")
    assert report.passed, report
    assert window_silence([*windows["rollout and back"], *report.history]).ms <= UNAFFECTED_SILENCE_S_MAX * 1000
    assert steps.read_status(site.machines[HEAD])[0] == 0
