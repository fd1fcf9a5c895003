"""Execution clients sync from each other on the virtual clock. Most tests scale the limits down to 40 blocks."""

import asyncio
import shutil
from functools import partial

import msgspec
import pytest
import structlog

from flashblocks.actors.execution.sync import state_sync, sync_server
from flashblocks.actors.execution.sync.sync_server import BLOCKS_METHOD, PIVOT_METHOD, STATE_METHOD, pack, unpack
from flashblocks.actors.fallback_el.actor import FallbackEl, Settings
from flashblocks.actors.links.jsonrpc import block_fetcher
from flashblocks.actors.links.jsonrpc.client import RpcRejected
from flashblocks.actors.rpc_node import actor as rpc_node
from flashblocks.chaos.simulation.data_directory import DataDirectory
from flashblocks.chaos.simulation.platform import create_platform
from flashblocks.execution.block.genesis import default_genesis
from flashblocks.execution.block.payloads import envelope_from_block
from flashblocks.execution.chain import checkpoints, history_download, state_download, sync_pivot
from flashblocks.execution.chain.persistence import CHECKPOINT_EVERY_BLOCKS, ChainPersistence
from flashblocks.execution.chain.store import ChainStore, StoredBlock, StoreFull
from flashblocks.execution.chain.sync_pivot import PivotOffer
from flashblocks.execution.chain.verification import verify_store
from flashblocks.execution.primitives.header import Block
from flashblocks.wire.frames import SealedFrame
from flashblocks.wire.hexadecimal import data
from flashblocks.wire.jsonrpc import INVALID_PARAMS, PRUNED_HISTORY
from tests.actors.execution.execution_driver import Driver, write_files
from tests.execution.block_factory import BlockFactory
from tests.support.virtual_clock import LOCALHOST, START_UNIX_S, on_virtual_clock
from tests.support.waiting import until

BLOCKS = 40
DEPTH_BLOCKS = 4
release = pytest.mark.release
default_limits = pytest.mark.parametrize("small_limits", [None], ids=["default limits"])


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(state_sync, "FAR_BLOCKS_MIN", 16)
    monkeypatch.setattr(state_sync, "PIVOT_DEPTH_BLOCKS_MIN", DEPTH_BLOCKS)
    monkeypatch.setattr(sync_pivot, "PIVOT_DEPTH_BLOCKS_MIN", DEPTH_BLOCKS)
    monkeypatch.setattr(checkpoints, "RECENT_BLOCKS_MIN", DEPTH_BLOCKS + 1)
    monkeypatch.setattr(block_fetcher, "WALK_BACK_BLOCKS_MAX", 2)
    monkeypatch.setattr(state_download, "CHUNK_BYTES", 2_000)
    monkeypatch.setattr(history_download, "CHUNK_BLOCKS_MAX", 16)


@pytest.fixture(scope="module")
def source():
    return build_source(default_genesis())


@pytest.fixture(scope="module")
def long_source(source):
    forge, blocks = source[0], list(source[1])
    while len(blocks) <= 512:
        blocks.append(forge.seal(blocks[-1].header, blocks[-1].state, []))
    return forge, blocks


def build_source(genesis):
    """Return a block factory, and blocks with contracts, storage and logs."""
    genesis["alloc"] = {key: each for key, each in genesis["alloc"].items() if "code" not in each or "0beac02" in key}
    forge = BlockFactory(genesis)
    header, state, blocks = forge.block.header, forge.state, []
    for nonce in range(BLOCKS):
        sealed = forge.seal(header, state, [forge.long_transaction(0, nonce, gas=100)])
        header, state = sealed.header, sealed.state
        blocks.append(sealed)
    return forge, blocks


class Clients:
    """Fallback ELs as simulated processes, all peers of each other."""

    def __init__(self, world, tmp_path, source, names=("a", "b", "new")):
        self.world = world
        self.root = tmp_path
        self.forge, self.blocks = source
        self.head = self.blocks[-1].header.hash
        self.names = names
        self.files = write_files(tmp_path, self.forge)

    async def start(self, name, blocks=0, every=5, **settings):
        """Start a client that has the first `blocks` blocks, with a checkpoint `every` so many."""
        disk = DataDirectory(self.root / name)
        kept = settings.get("keep_blocks", 0)
        store = ChainPersistence(ChainStore(disk.path / "chain"), checkpoint_every_blocks=every, keep_blocks=kept)
        chain = store.open(self.forge.spec, self.forge.block, self.forge.state)
        for sealed in self.blocks[:blocks]:
            assert chain.import_block(sealed.block).status == "VALID"
            chain.set_head(sealed.header.hash)
            store.maintain(chain)
        store.close()

        def create(process, disk):
            peers = [f"http://{each}:1" for each in self.names if each != name]
            own = Settings(
                name=name, rpc_port=1, engine_port=2, data_dir=str(disk.path), peer_urls=peers, **self.files, **settings
            )
            platform = create_platform(self.world.network, process, [START_UNIX_S])
            component = FallbackEl(own, structlog.get_logger(), platform)
            process.killing = partial(disk.killing, component)
            return component

        slot = self.world.network.add(name, LOCALHOST, create, disk)
        slot.start()
        await asyncio.sleep(0.1)
        return slot

    def driver(self, name):
        return Driver(self.forge, f"http://{name}:2", f"http://{name}:1", self.world.platform)

    async def follow(self, name="new"):
        """Repeat the forkchoice, as op-node does, until the client has the head. Return its status."""
        driver = self.driver(name)
        while True:
            if (await driver.forkchoice_updated(self.head))["payloadStatus"]["status"] == "VALID":
                return await driver.rpc.call("flashblocks_status")
            await asyncio.sleep(1)


def intercept(slot, method, change):
    """Pass each response of a peer's method through `change`."""
    methods = slot.component.client.rpc_server.methods
    original = methods[method]

    async def changed(*params):
        return change(await original(*params))

    methods[method] = changed


@on_virtual_clock
async def test_empty_client_syncs_across_its_own_and_its_peers_death(world, tmp_path, source):
    clients = Clients(world, tmp_path, source)
    peers = [await clients.start("a", BLOCKS), await clients.start("b", BLOCKS, every=7)]
    new = await clients.start("new")
    driver = clients.driver("new")
    chunks = asyncio.Queue()

    def count_chunk(peer, response):
        chunks.put_nowait(peer)
        return response

    for peer in peers:
        intercept(peer, STATE_METHOD, partial(count_chunk, peer))
    await driver.forkchoice_updated(clients.head)
    first, *_ = [await chunks.get() for _ in range(4)]
    first.kill()
    progress = await driver.rpc.call("eth_syncing")
    assert int(progress["syncedTrienodes"], 16) > 0
    assert (progress["currentBlock"], progress["highestBlock"]) == ("0x0", hex(BLOCKS))
    assert (await driver.rpc.call("flashblocks_status"))["state_sync_percent"] < 100
    for _ in range(4):
        await chunks.get()
    new.kill()
    new.start()
    await asyncio.sleep(0.1)

    status = await clients.follow()
    assert BLOCKS - 2 * 7 < status["state_sync_block"] <= BLOCKS - DEPTH_BLOCKS
    assert status["state_sync_percent"] is None
    await until(lambda: new.component.client.live.chain.earliest_number == 0)
    survivor = clients.driver("b" if first is peers[0] else "a")
    everything = {"fromBlock": "0x0", "toBlock": "latest"}
    logs = await driver.rpc.call("eth_getLogs", everything)
    assert len(logs) == BLOCKS
    assert logs == await survivor.rpc.call("eth_getLogs", everything)
    receipt = await driver.rpc.call("eth_getTransactionReceipt", logs[0]["transactionHash"])
    assert receipt == await survivor.rpc.call("eth_getTransactionReceipt", logs[0]["transactionHash"])
    assert await driver.rpc.call("eth_getCode", receipt["contractAddress"]) == "0x5b"
    assert int(await driver.rpc.call("eth_getStorageAt", receipt["contractAddress"], "0x2"), 16) == 9
    await driver.build_block()


@pytest.mark.parametrize(
    ("settings", "own_blocks"),
    [({"keep_blocks": 10}, 28), pytest.param({}, 0, marks=release), pytest.param({"archive": True}, 3, marks=release)],
)
@on_virtual_clock
async def test_client_joins_pruned_peers(world, tmp_path, source, settings, own_blocks):
    clients = Clients(world, tmp_path, source)
    peer = await clients.start("a", BLOCKS, every=2, keep_blocks=6)
    empty = await clients.start("b")  # it has pruned nothing, but cannot help
    earliest = peer.component.client.live.chain.earliest_number
    new = await clients.start("new", own_blocks, **settings)
    assert (await clients.follow())["state_sync_block"] >= earliest > own_blocks + 1
    await until(lambda: new.component.client.live.chain.earliest_number == earliest)
    assert empty.component.status()["number"] == 0
    await clients.follow("b")
    await until(lambda: new.component.status()["missing_history_blocks"] == 0)
    with pytest.raises(RpcRejected) as rejected:
        await clients.driver("new").rpc.call("eth_getBlockByNumber", hex(earliest - 1), False)
    assert rejected.value.code == PRUNED_HISTORY


@default_limits
@on_virtual_clock
async def test_client_that_lacks_more_than_512_blocks_downloads_the_state(world, tmp_path, long_source):
    clients = Clients(world, tmp_path, long_source, names=("a", "new"))
    await clients.start("a", len(clients.blocks), every=CHECKPOINT_EVERY_BLOCKS)
    await clients.start("new")
    assert (await clients.follow())["state_sync_block"]


@default_limits
@on_virtual_clock
async def test_client_and_rpc_node_download_the_state_of_a_pruned_peer(world, tmp_path, long_source):
    forge, blocks = long_source
    number = 260  # too few blocks for the distance alone to cause a sync
    clients = Clients(world, tmp_path, (forge, blocks[:number]), names=("a", "new"))
    peer = await clients.start("a", number, every=CHECKPOINT_EVERY_BLOCKS, keep_blocks=128)
    earliest = peer.component.client.live.chain.earliest_number
    await clients.start("new")
    async with asyncio.timeout(10):
        assert (await clients.follow())["state_sync_block"] >= earliest > 1

    head = SealedFrame(number, clients.head, epoch=1)
    stream = await world.start(world.platform.frame_server(LOCALHOST, 0, "/ws", greet=lambda _: [head]))
    urls = {"stream_urls": [f"ws://{LOCALHOST}:{stream.port}/ws"], "execution_urls": ["http://a:1"]}
    settings = rpc_node.Settings(name="rpc-0", port=0, data_dir=str(tmp_path / "rpc-0"), **urls, **clients.files)
    node = await world.start(rpc_node.RpcNode(settings, structlog.get_logger(), world.platform))
    await until(lambda: node.status()["hash"] == data(clients.head))
    assert node.status()["state_sync_block"] >= earliest


@on_virtual_clock
async def test_peer_that_is_as_far_behind_does_not_prevent_a_sync(world, tmp_path, source):
    clients = Clients(world, tmp_path, source)
    await clients.start("a", BLOCKS, every=2, keep_blocks=6)
    await clients.start("b", 26)
    await clients.start("new", 25)
    assert (await clients.follow())["state_sync_block"] > 26


@pytest.mark.extended
@pytest.mark.parametrize("is_rewound", [False, True])
@on_virtual_clock
async def test_pruned_store_without_a_database_is_synced_from_its_only_peer(world, tmp_path, source, is_rewound):
    clients = Clients(world, tmp_path, source, ("a", "new"))
    peer = await clients.start("a", BLOCKS, every=2, keep_blocks=6)
    if is_rewound:  # no checkpoint is deep enough below the head
        number = peer.component.client.live.persistence.files.manifest.recent[0].number + 1
        clients.head = clients.blocks[number - 1].header.hash
        await clients.follow("a")
    new = await clients.start("new", BLOCKS, every=2, keep_blocks=6)
    new.kill()
    (tmp_path / "new/chain/state.mdb").unlink()
    (tmp_path / "new/chain/blocks-00000000.log").unlink(missing_ok=True)
    new.start()
    await asyncio.sleep(0.1)
    assert (await clients.follow())["state_sync_block"] is not None


@on_virtual_clock
async def test_state_is_synced_from_the_only_peer_although_it_lacks_the_last_blocks(world, tmp_path, source):
    clients = Clients(world, tmp_path, source, ("a", "new"))
    await clients.start("a", BLOCKS - 3, every=2, keep_blocks=6)
    new = await clients.start("new")
    driver = clients.driver("new")
    while not (pivot := new.component.status()["state_sync_block"]):
        assert (await driver.new_payload(envelope_from_block(clients.blocks[-1].block)))["status"] == "SYNCING"
        await asyncio.sleep(1)
    for sealed in clients.blocks[pivot:]:
        assert (await driver.new_payload(envelope_from_block(sealed.block)))["status"] == "VALID"


@pytest.mark.extended
@pytest.mark.parametrize("settings", [{}, {"keep_blocks": 10}])
@on_virtual_clock
async def test_copy_with_a_history_gap_that_no_peer_can_fill_is_valid(world, tmp_path, source, settings):
    clients = Clients(world, tmp_path, source, ("a", "new"))
    peer = await clients.start("a", BLOCKS, every=2, keep_blocks=6)
    earliest = peer.component.client.live.chain.earliest_number
    new = await clients.start("new", **settings)
    await clients.follow()
    await until(lambda: new.component.client.live.chain.earliest_number == earliest)
    new.kill()
    copy = shutil.copytree(tmp_path / "new/chain", tmp_path / "restored/chain")
    verified = verify_store(copy, lambda *_: None)
    assert (verified.earliest, verified.head.hash) == (earliest, clients.head)
    await clients.start("restored", **settings)
    await clients.driver("restored").build_block()


@on_virtual_clock
async def test_synced_client_offers_only_the_states_and_hashes_that_it_has(world, tmp_path, source, monkeypatch):
    monkeypatch.setattr(sync_pivot, "BLOCK_HASH_WINDOW_BLOCKS", 2)
    clients = Clients(world, tmp_path, source, ("a", "new"))
    peer = await clients.start("a", BLOCKS, every=2, keep_blocks=10)
    earliest = peer.component.client.live.chain.earliest_number
    new = await clients.start("new", archive=True)
    pivot = (await clients.follow())["state_sync_block"]
    await until(lambda: new.component.client.live.chain.earliest_number == earliest)
    rpc = clients.driver("new").rpc
    capabilities = await rpc.call("eth_capabilities")
    assert [int(capabilities[kind]["oldestBlock"], 16) for kind in ("blocks", "state")] == [earliest, pivot]
    assert earliest < pivot

    def block_hash(number):
        return {"data": f"0x60{number:02x}405f5260205ff3"}

    assert await rpc.call("eth_call", block_hash(earliest), hex(pivot)) == data(source[1][earliest - 1].header.hash)
    for method in ("eth_call", "eth_estimateGas", "eth_createAccessList", "debug_traceCall"):
        with pytest.raises(RpcRejected) as rejected:
            await rpc.call(method, block_hash(1), hex(pivot))
        assert rejected.value.code == PRUNED_HISTORY, method


@on_virtual_clock
async def test_synced_client_rewinds_below_its_pivot_once_it_has_the_history(world, tmp_path, source):
    clients = Clients(world, tmp_path, source, ("a", "new"))
    await clients.start("a", BLOCKS)
    new = await clients.start("new")
    await clients.follow()
    await until(lambda: new.component.client.live.chain.oldest_state_number() == 0)
    driver = clients.driver("new")
    assert (await driver.forkchoice_updated(source[1][2].header.hash))["payloadStatus"]["status"] == "VALID"
    assert (await driver.build_block()).payload.block_number == 4


@release
@pytest.mark.parametrize("setting", ["archive", "rewindable"])
@on_virtual_clock
async def test_archive_executes_every_block(world, tmp_path, source, setting):
    clients = Clients(world, tmp_path, source)
    await clients.start("a", BLOCKS, every=2, keep_blocks=6)
    unpruned = await clients.start("b", BLOCKS)
    unpruned.kill()
    await clients.start("new", **{setting: True})
    following = asyncio.create_task(clients.follow())
    await asyncio.sleep(5)  # an archive waits for the only peer that has the blocks
    unpruned.start()
    assert (await following)["state_sync_block"] is None


@release
@pytest.mark.parametrize(("every", "own_blocks"), [(1_000, 0), (5, 25)])
@on_virtual_clock
async def test_client_executes_every_block_if_near_or_without_offer(world, tmp_path, source, every, own_blocks):
    clients = Clients(world, tmp_path, source, ("a", "new"))
    await clients.start("a", BLOCKS, every=every)
    await clients.start("new", own_blocks)
    assert (await clients.follow())["state_sync_block"] is None


@release
@on_virtual_clock
async def test_chain_that_begins_at_a_later_block_syncs(world, tmp_path):
    clients = Clients(world, tmp_path, build_source({**default_genesis(), "number": hex(1_000)}), ("a", "new"))
    await clients.start("a", BLOCKS)
    new = await clients.start("new")
    assert (await clients.follow())["state_sync_block"] > 1_000
    chain = new.component.client.live.chain
    await until(lambda: chain.earliest_number == 1_000)
    assert chain.by_number(1_001).hash == clients.blocks[0].header.hash


def flip_last_bit(raw):
    return raw[:-1] + bytes([raw[-1] ^ 1])


def alter_transport(response):
    return data(flip_last_bit(bytes.fromhex(response[2:])))


def alter_node(response):
    chunk = unpack(response, list[bytes])
    return pack([*chunk[:-1], flip_last_bit(chunk[-1])])


def alter_header(response):
    (offer,) = unpack(response, list[PivotOffer])
    return pack([msgspec.structs.replace(offer, headers=[*offer.headers[:-1], flip_last_bit(offer.headers[-1])])])


def alter_receipt(response):
    first, *rest = unpack(response, list[StoredBlock])
    receipts = tuple(each.replace(b'"status":1', b'"status":0') for each in first.receipts)
    return pack([msgspec.structs.replace(first, receipts=receipts), *rest])


def alter_transactions(response):
    first, *rest = unpack(response, list[StoredBlock])
    block = Block.from_rlp(first.block)
    return pack([msgspec.structs.replace(first, block=Block(block.header, block.transactions[::-1]).rlp()), *rest])


@release
@pytest.mark.parametrize(
    ("method", "alter"),
    [
        (STATE_METHOD, alter_node),
        (STATE_METHOD, alter_transport),
        (STATE_METHOD, lambda _: None),
        (PIVOT_METHOD, alter_header),
        (BLOCKS_METHOD, alter_receipt),
        (BLOCKS_METHOD, alter_transactions),
    ],
)
@on_virtual_clock
async def test_corrupt_response_is_rejected_and_another_peer_is_used(world, tmp_path, source, method, alter):
    clients = Clients(world, tmp_path, source)
    corrupt = await clients.start("a", BLOCKS)
    healthy = await clients.start("b", BLOCKS)
    healthy.component.client.live.building_number = BLOCKS  # so that it is asked last
    altered = []
    intercept(corrupt, method, lambda response: altered.append(response) or alter(response))
    new = await clients.start("new")
    assert (await clients.follow())["state_sync_block"] is not None
    await until(lambda: new.component.client.live.chain.earliest_number == 0)
    assert len(altered) == 1
    chain = new.component.client.live.chain
    assert all(chain.by_number(each.header.number).receipts == tuple(each.receipts) for each in clients.blocks)


@release
@on_virtual_clock
async def test_sync_continues_after_a_full_disk(world, tmp_path, source, monkeypatch):
    clients = Clients(world, tmp_path, source, ("a", "new"))
    await clients.start("a", BLOCKS)
    new = await clients.start("new")

    def full(*_):
        raise StoreFull("no space left on the disk")

    with monkeypatch.context() as patch:
        patch.setattr(new.component.client.live.persistence.files.database, "write", full)
        await clients.driver("new").forkchoice_updated(clients.head)
        await until(lambda: "no space left" in new.component.status()["health"])
    assert (await clients.follow())["health"] == "ok"


@release
@on_virtual_clock
async def test_sequencing_peer_serves_in_short_slices(world, tmp_path, source, monkeypatch):
    monkeypatch.setattr(sync_server, "SLICE_NODES", 1)
    clients = Clients(world, tmp_path, source, ("a",))
    peer = await clients.start("a", BLOCKS)
    driver = clients.driver("a")
    root = peer.component.client.live.persistence.files.manifest.recent[-1].root
    request = pack([(state_download.StateItem(b"y", "", b"\xa0" + root), True)])
    took_s = []
    for _ in range(2):
        began = world.time()
        chunk = unpack(await driver.rpc.call(STATE_METHOD, request), list[bytes])
        took_s.append(world.time() - began)
        await driver.build_block()
    assert took_s[0] < sync_server.SEQUENCING_PAUSE_S < len(chunk) * sync_server.SEQUENCING_PAUSE_S < took_s[1]


@on_virtual_clock
async def test_malformed_requests_are_rejected(world, tmp_path, source):
    clients = Clients(world, tmp_path, source, ("a",))
    await clients.start("a")
    rpc = clients.driver("a").rpc
    item = (b"y", "", bytes(33))
    too_long = (b"y", "0" * 65, bytes(33))
    for request in (None, "0x", "0x00", pack(1), pack([(item, True)] * 257), pack([(too_long, True)])):
        with pytest.raises(RpcRejected) as rejected:
            await rpc.call(STATE_METHOD, request)
        assert rejected.value.code == INVALID_PARAMS
    assert unpack(await rpc.call(STATE_METHOD, pack([(item, True)])), list[bytes]) == []
    assert unpack(await rpc.call(PIVOT_METHOD, data(bytes(32))), list[PivotOffer]) == []
    assert unpack(await rpc.call(BLOCKS_METHOD, data(bytes(32)), "0x1"), list[StoredBlock]) == []
    with pytest.raises(RpcRejected, match="is for operators"):
        await rpc.call(STATE_METHOD, pack([]), headers={"X-Forwarded-For": "192.0.2.1"})
