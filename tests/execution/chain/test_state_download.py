"""A store that synced from a peer behaves like one that executed every block, through breaks, pruning and restarts."""

from contextlib import suppress
from itertools import count

import pytest

from flashblocks.execution.chain import history_download, state_download, sync_pivot
from flashblocks.execution.chain.block import ChainBlock
from flashblocks.execution.chain.database import DATABASE_FILE, Database
from flashblocks.execution.chain.history_download import HistoryDownload, read_blocks
from flashblocks.execution.chain.state_download import DownloadProgress, InvalidChunk, StateDownload, read_chunk
from flashblocks.execution.chain.store import StoreFull
from flashblocks.execution.chain.sync_pivot import install_pivot, offer_pivot
from tests.execution.chain.state_model import REACH_BLOCKS, Model, content, small_limits  # noqa: F401


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(state_download, "CHUNK_BYTES", 1_000)
    monkeypatch.setattr(state_download, "REQUEST_ITEMS_MAX", 8)
    monkeypatch.setattr(history_download, "CHUNK_BLOCKS_MAX", 7)
    monkeypatch.setattr(sync_pivot, "PIVOT_DEPTH_BLOCKS_MIN", REACH_BLOCKS)


@pytest.fixture
def models(tmp_path):
    created = []

    def create(**options):
        created.append(Model(tmp_path / str(len(created)), **options))
        return created[-1]

    yield create
    for model in created:
        model.storage.close()


def download(client, peer, chunks_max=None):
    """Download the peer's pivot, or only some chunks of it. Return the offer, the version and the progress."""
    *_, offer = offer_pivot(peer.chain, peer.storage.files, peer.chain.head.hash)
    assert client.storage.suspend(client.chain)
    progress = DownloadProgress()
    running = StateDownload(client.storage.files, offer.pivot.diff.root, progress)
    for chunks in count():
        if not (request := running.next_request()) or chunks == chunks_max:
            break
        chunk = list(read_chunk(peer.storage.files, request))
        assert chunk
        running.receive(chunk)
    client.storage.is_suspended = False
    return offer, running.version, progress


def sync(client, peer):
    offer, version, progress = download(client, peer)
    install_pivot(client.storage, client.chain, offer, version)
    client.rng.seed(offer.pivot.hash)  # or its next transactions would repeat the peer's
    client.expected = peer.expected[: offer.pivot.number + 1]
    assert content(client.chain.head.state) == content(client.expected[-1][1])
    return progress


def download_history(client, peer, chunks_max=None):
    """Return the number of blocks that were downloaded."""
    total = 0
    for chunks in count():
        history = HistoryDownload(client.storage, client.chain)
        if (missing := history.missing_blocks()) is None or chunks == chunks_max:
            return total
        chunk = list(read_blocks(peer.storage.files, history.next_hash(), missing))
        commit = history.append([(ChainBlock.from_stored(each), each) for each in chunk]) if chunk else history.finish()
        commit()
        total += len(chunk)


SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.release) for seed in range(1, 12))]


@pytest.mark.extended
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("forked", "own_blocks"), [(False, 12), (True, 0)])
def test_synced_archive_ends_with_every_block_and_state(models, seed, forked, own_blocks):
    peer = models(seed=seed, forked=forked)
    client = models(seed=seed, forked=forked, archive=True)
    client.extend(own_blocks)
    peer.extend(30)
    download(client, peer, chunks_max=2)
    client.reopen()
    peer.extend(6)  # the pivot moves
    sync(client, peer)
    pivot = client.chain.head.number
    client.reopen()
    assert client.chain.earliest_number == pivot
    assert client.chain.by_number(pivot - 1) is None
    hashes = client.chain.ancestor_hashes(client.chain.head.hash)
    assert [hashes(number) for number in range(pivot + 1)] == [each[0] for each in client.expected]

    downloaded = download_history(client, peer, chunks_max=1)
    client.extend(14)
    client.reopen()
    downloaded += download_history(client, peer)
    assert pivot - own_blocks - 1 <= downloaded <= pivot - own_blocks + 2, "the client's own blocks are kept"
    assert client.chain.earliest_number == 0
    for number in range(0, len(client.expected), 3 if seed == 0 else 1):
        client.check(number)

    client.storage.close()
    (client.directory / DATABASE_FILE).unlink()  # the log alone is a complete chain again
    client.reopen()
    client.check(pivot)


@pytest.mark.parametrize("seed", SEEDS)
def test_pruned_client_syncs_repeatedly_and_prunes_on(models, seed):
    peer = models(seed=seed, keep_blocks=16)
    client = models(seed=seed, keep_blocks=10, archive=seed % 2 == 1)
    client.extend(5)
    for _ in range(2):
        peer.extend(25)
        sync(client, peer)
        download_history(client, peer, chunks_max=1)
    pivot = client.chain.head.number
    assert client.chain.earliest_number < pivot
    client.extend(30)
    download_history(client, peer)
    client.reopen()
    assert client.chain.earliest_number > pivot
    for number in range(client.chain.head.number - REACH_BLOCKS, client.chain.head.number + 1):
        client.check(number)


def test_download_resumes_and_skips_what_is_unchanged(models):
    peer = models()
    peer.extend(40)
    whole = sync(models(), peer)
    client = models()
    assert 0 < download(client, peer, chunks_max=4)[2].nodes < whole.nodes
    client.reopen()
    assert 0 < download(client, peer)[2].nodes < whole.nodes
    assert download(client, peer)[2].size_bytes == 0
    peer.extend(3)
    assert 0 < sync(client, peer).nodes < whole.nodes / 2


@pytest.mark.release
@pytest.mark.parametrize("seed", range(12))
def test_abandoned_download_does_not_harm_later_checkpoints(models, seed):
    peer = models(seed=seed)
    peer.extend(30)
    client = models(seed=seed, archive=True)
    client.extend(seed)
    download(client, peer)
    client.extend(60)
    for number in range(len(client.expected)):
        client.check(number)


@pytest.mark.release
def test_failure_at_any_write_loses_nothing(models, monkeypatch):
    peer = models()
    peer.extend(24)
    write = Database.write
    for failing in count():
        client = models()
        client.extend(4)
        writes = count()

        def failing_write(database, rows=(), deleted=(), *, writes=writes, failing=failing):
            if (rows or deleted) and next(writes) == failing:
                raise StoreFull("no space left")
            write(database, rows, deleted)

        with monkeypatch.context() as patch, suppress(StoreFull):
            patch.setattr(Database, "write", failing_write)
            sync(client, peer)
            download_history(client, peer)
        client.reopen()
        if client.chain.head.number == 4:
            sync(client, peer)
        download_history(client, peer)
        for number in (1, 4, 10, client.chain.head.number):
            assert client.chain.by_number(number).hash == peer.expected[number][0]
        client.extend(8)
        client.check(client.chain.head.number)
        if next(writes) <= failing:
            break
    assert failing > 5


def test_altered_nodes_and_code_are_detected(models):
    peer = models()
    peer.extend(20)
    client = models()
    progress = DownloadProgress()
    running = StateDownload(client.storage.files, peer.storage.files.manifest.recent[-1].root, progress)
    while request := running.next_request():
        chunk = list(read_chunk(peer.storage.files, request))
        with pytest.raises(InvalidChunk):
            running.receive([chunk[0][:-1] + bytes([chunk[0][-1] ^ 1]), *chunk[1:]])
        running.receive(chunk)
    assert progress.codes > 0


def test_checkpoint_does_not_expire_while_it_is_served(models):
    peer = models()
    peer.extend(20)
    oldest = peer.storage.files.manifest.recent[0]
    peer.storage.is_serving_state = lambda: True
    peer.extend(15)
    assert content(peer.storage.files.states.state(oldest.root)) == content(peer.expected[oldest.number][1])
    peer.storage.is_serving_state = lambda: False
    peer.extend(4)
    assert oldest not in peer.storage.files.manifest.recent
