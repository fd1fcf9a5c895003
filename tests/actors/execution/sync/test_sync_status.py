import asyncio

from flashblocks.actors.execution.sync.sync_status import SyncStatus
from flashblocks.conductor.lag import LAG_S_MAX
from tests.support.virtual_clock import World, on_virtual_clock


class Client:
    def __init__(self, world: World, head: int) -> None:
        self.head = head
        self.target: int | None = None
        self.sync = SyncStatus(lambda: self.head, world.time, lambda: self.target)


@on_virtual_clock
async def test_far_behind_client_reports_progress_until_it_is_in_sync(world: World) -> None:
    client = Client(world, 16)
    assert await client.sync.eth_syncing() is False
    client.sync.announce(4095)
    client.head = 256
    client.sync.announce(4096)
    progress = {"startingBlock": "0x10", "currentBlock": "0x100", "highestBlock": "0x1000"}
    assert await client.sync.eth_syncing() == progress
    assert client.sync.describe() == {"syncing": True, "highest_block": 4096}
    client.head = 4095
    assert await client.sync.eth_syncing() is False


@on_virtual_clock
async def test_client_that_stays_one_block_behind_is_syncing_until_a_rewind(world: World) -> None:
    client = Client(world, 10)
    client.sync.announce(11)
    assert client.sync.highest_block() is None
    await asyncio.sleep(LAG_S_MAX + 0.1)
    assert client.sync.highest_block() == 11
    client.sync.announce(10)
    assert client.sync.highest_block() is None
    client.target = 12
    assert client.sync.highest_block() == 12


@on_virtual_clock
async def test_peer_heads_count_only_without_announcements(world: World) -> None:
    client = Client(world, 10)
    client.sync.announce(10)
    client.sync.on_peer_head(500)
    assert client.sync.highest_block() is None, "the peer has yet to follow a rewind"
    await asyncio.sleep(LAG_S_MAX + 0.1)
    client.sync.on_peer_head(500)
    client.sync.on_peer_head(3)
    assert client.sync.highest_block() == 500


def test_client_that_missed_blocks_is_syncing_until_it_has_them_all() -> None:
    head = 0
    sync = SyncStatus(lambda: head, lambda: 0.0, hears_every_block=True)
    sync.announce(17)
    head = 16
    assert sync.highest_block() == 17
    head = 17
    sync.announce(18)
    assert sync.highest_block() is None
    sync.announce(20)
    assert sync.highest_block() == 20
    sync.announce(17)
    assert sync.highest_block() is None, "a rewind discarded the missed blocks"
