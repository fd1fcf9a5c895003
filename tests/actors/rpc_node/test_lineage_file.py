"""The lineage file never names a rewind that the stored chain does not reflect."""

from unittest.mock import Mock

import structlog

from flashblocks.actors.rpc_node.lineage_file import LINEAGE_FILE, LineageFile
from flashblocks.wire.frames import RewindFrame
from flashblocks.wire.lineage import Lineage
from tests.power_loss import power_loss_at_exit

REWOUND = Lineage(5, 2, (RewindFrame(3, 7, bytes(32), 1, "first"), RewindFrame(5, 9, bytes(32), 2, "second")))


def open_file(directory, log_end=100, sync_error=None):
    store = Mock(end=log_end, sync=Mock(side_effect=sync_error))
    return LineageFile(directory, store, structlog.get_logger())


def test_written_lineage_survives_a_power_loss(tmp_path):
    file = open_file(tmp_path)
    with power_loss_at_exit(tmp_path):
        for lineage in (Lineage(), REWOUND):
            assert file.is_behind(lineage)
            file.write(lineage)
            assert not file.is_behind(lineage)
    assert open_file(tmp_path).stored == REWOUND


def test_lineage_is_not_written_before_the_chain_is_synced(tmp_path):
    file = open_file(tmp_path, sync_error=OSError(5, "Input/output error"))
    file.write(REWOUND)
    assert file.is_behind(REWOUND)
    assert open_file(tmp_path).stored is None


def test_shortened_block_log_reflects_no_rewind_even_after_it_has_grown_again(tmp_path):
    open_file(tmp_path, log_end=100).write(REWOUND)
    assert open_file(tmp_path, log_end=99).stored == Lineage()
    assert open_file(tmp_path, log_end=200).stored == Lineage()


def test_damaged_file_counts_as_missing(tmp_path):
    (tmp_path / LINEAGE_FILE).write_bytes(bytes(40))
    assert open_file(tmp_path).stored is None
