"""A wait for the cluster lasts as long as a client makes progress."""

import asyncio

import msgspec
import pytest

from flashblocks.actors.cluster.catch_up import CatchUpDeadline
from flashblocks.actors.cluster.status import parse_status
from flashblocks.actors.component.startup_progress import PROGRESS_FILE, StartupProgress
from tests.support.endpoints import make_endpoints, make_group
from tests.support.virtual_clock import on_virtual_clock

TIMEOUT_S = 8
WORK_S = 40


class Cluster:
    def __init__(self, data_dir):
        self.data_dir = data_dir
        self.reported = None

    def endpoints(self):
        group = make_group("sequencer-0", **{"builder": {"rpc": "b"}, "fallback-el": {"rpc": "f"}})
        return make_endpoints(data_dir=str(self.data_dir), groups=[group])

    async def status(self, url):
        return parse_status(self.reported if url == "b" else {"number": 5, "highest_block": None})


def migrate(cluster, second):
    path = cluster.data_dir / "sequencer-0" / "builder" / PROGRESS_FILE
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.encode(StartupProgress("indexing blocks", 0, second)))


@pytest.mark.parametrize(
    ("work", "is_progress"),
    [
        (lambda _, second: {"number": 0, "highest_block": 900 + second, "state_sync_bytes": second}, True),
        (lambda _, second: {"number": 2 * second, "highest_block": 900 + second}, True),
        (migrate, True),
        (lambda _, second: {"number": second, "highest_block": 900 + 2 * second}, False),
        (lambda _, second: {"number": 0, "highest_block": 900, "state_sync_bytes": second % 2}, False),
    ],
    ids=["state sync", "backfill", "migration", "falling behind", "crash loop"],
)
@on_virtual_clock
async def test_deadline_follows_progress(tmp_path, work, is_progress):
    cluster = Cluster(tmp_path)
    deadline = CatchUpDeadline(cluster, TIMEOUT_S)
    second = 0
    while not await deadline.has_expired():
        second += 1
        cluster.reported = work(cluster, min(second, WORK_S))
        await asyncio.sleep(1)
    assert second == pytest.approx(TIMEOUT_S + (WORK_S if is_progress else 0), abs=1)
