"""The lineage file never names a rewind that the stored chain does not reflect."""

from contextlib import closing

import pytest
import structlog

from flashblocks.actors.rpc_node.lineage_file import LINEAGE_FILE, LineageFile
from flashblocks.execution.chain.store import ChainStore, StoredForkchoice, StoreError
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.lineage import Lineage
from tests.support.power_loss import power_loss_at_exit
from tests.support.stubs import raising

REWOUND = Lineage(5, 2, (RewindFrame(3, 7, bytes(32), 1, "first"), RewindFrame(5, 9, bytes(32), 2, "second")))


@pytest.fixture
def store(tmp_path):
    with closing(ChainStore(tmp_path / "chain")) as opened:
        yield opened


def grow(store):
    store.append_forkchoice(StoredForkchoice(bytes(32), bytes(32), bytes(32)))


def open_file(store):
    return LineageFile(store.directory.parent, store, structlog.get_logger())


def test_written_lineage_and_its_chain_survive_a_power_loss(tmp_path, store):
    file = open_file(store)
    with power_loss_at_exit(tmp_path):
        for lineage in (Lineage(), REWOUND):
            grow(store)
            assert file.is_behind(lineage)
            file.write(lineage)
            assert not file.is_behind(lineage)
    store.close()
    with closing(ChainStore(store.directory)) as reopened:
        assert open_file(reopened).stored == REWOUND


def test_lineage_is_not_written_before_the_chain_is_synced(store, monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(StoreError):
        for name in ("os.fsync", "os.fdatasync"):
            patch.setattr(name, raising(OSError(5, "Input/output error")))
        store.sync()  # the failure is final
    file = open_file(store)
    file.write(REWOUND)
    assert file.is_behind(REWOUND)
    assert open_file(store).stored is None


def test_shortened_block_log_reflects_no_rewind_even_after_it_has_grown_again(tmp_path, store):
    grow(store)
    open_file(store).write(REWOUND)
    with closing(ChainStore(tmp_path / "shorter")) as shorter:
        assert open_file(shorter).stored == Lineage()
        grow(shorter)
        assert open_file(shorter).stored == Lineage()


def test_damaged_file_counts_as_missing(tmp_path, store):
    (tmp_path / LINEAGE_FILE).write_bytes(bytes(40))
    assert open_file(store).stored is None
